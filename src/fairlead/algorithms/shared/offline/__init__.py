"""Code for the algorithms that train on labelled responses: pairs, labels, DPO's losses and the reference."""

"""Code for the algorithms that sample their own responses: rounds, reward shaping, the policy loss and evaluation."""

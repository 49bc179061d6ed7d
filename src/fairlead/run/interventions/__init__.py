"""Everything that Fairlead adds to a published algorithm. Each intervention is the module of its name.

`catalog` decides which ones a run has, `base` is their interface, and `applied` connects them to the training loop.
They decide from the measurements in `evidence`, and never read a log or each other.
"""

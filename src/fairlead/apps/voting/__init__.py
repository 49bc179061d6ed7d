"""Blind votes between a run's model and its starting model, for `fairlead compare --vote` and the studio."""

"""Measures what the defaults teach a small model, on tasks whose true quality can be computed."""

"""Measures peak memory, and how it grows with the model and the data."""

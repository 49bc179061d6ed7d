"""Estimates how long a run will take, before it begins any long phase."""

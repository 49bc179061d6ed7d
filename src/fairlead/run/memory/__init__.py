"""Estimates the memory of a run before it starts, from model configurations alone and without loading weights."""

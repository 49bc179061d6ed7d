"""Builds the models of a run within its memory, and records what it started from."""

"""Keeps records and tokens on disk, in memory-mapped files and in the user's cache."""

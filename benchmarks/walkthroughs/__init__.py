"""Builds the curves and tables of the walk-throughs from finished runs."""

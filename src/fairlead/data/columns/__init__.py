"""Accounts for every column of a source: what it is used for, and whether one that is not used may matter."""

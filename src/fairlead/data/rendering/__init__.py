"""Turns records into token ids with a template, and splits responses into their parts."""

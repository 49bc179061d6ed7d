"""Saves the model of a run, checks it and writes its verdict."""

"""Turns a recipe and the user's choices into the settings of a run, and says when two runs are the same."""

"""Reads the data and the tokenizer of a run, and chooses the settings that depend on them."""

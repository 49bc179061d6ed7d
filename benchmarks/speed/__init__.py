"""Compares the speed and memory of the default commands with TRL, vLLM and `generate`."""

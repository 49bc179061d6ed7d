"""Removes records before training."""

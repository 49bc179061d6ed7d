"""Scores the rules of selection and of the verdict on recorded checkpoints."""

"""Saves a trained model with its tokenizer and model card, and uploads it."""

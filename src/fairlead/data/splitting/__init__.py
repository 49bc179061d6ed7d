"""Decides which prompts are held out."""

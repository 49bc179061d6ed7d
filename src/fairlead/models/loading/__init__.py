"""Finds, loads and quantises models and tokenizers, or builds them from scratch."""

"""Samples and scores responses that are measured, but never trained on."""

"""Samples with vLLM, in this process or on servers."""

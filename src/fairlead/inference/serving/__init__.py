"""Serves trained models through an OpenAI-compatible API."""

from fairlead.inference.serving.serve import serve as serve

__all__ = ["serve"]

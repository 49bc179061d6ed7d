"""Interactive chat with trained models in the terminal."""

from fairlead.inference.chat.terminal import chat as chat

__all__ = ["chat"]

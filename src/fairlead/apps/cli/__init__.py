"""The command line."""

from fairlead.apps.cli.verbs import app, main

__all__ = ["app", "main"]

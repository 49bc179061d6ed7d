"""The studio: a local web app for following runs, chatting with models and labelling responses."""

from fairlead.apps.studio.serve import studio as studio

__all__ = ["studio"]

"""The jobs that users bring most often: a published chat model, one file and one command."""

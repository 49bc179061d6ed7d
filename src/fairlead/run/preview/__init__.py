"""Plans the stages of a command without running them, for `--dry-run` and `fairlead inspect`."""

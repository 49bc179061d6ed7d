"""Opens a finished run again, to check it, search it, compare it or continue it."""

"""The commands that work on files of responses: generate, score, select and label."""

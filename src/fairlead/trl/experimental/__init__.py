"""The paths under which TRL keeps some of its trainers."""

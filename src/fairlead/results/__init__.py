"""Writes a run directory (`tracking`), draws conclusions from it (`diagnostics`) and presents them (`report`)."""

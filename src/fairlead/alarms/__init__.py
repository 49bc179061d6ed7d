"""Applies the rules of `fairlead.diagnostics` during a run, and reports their findings."""

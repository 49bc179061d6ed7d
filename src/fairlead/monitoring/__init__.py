"""Samples and measures the model during and after a run. `fairlead.diagnostics` has the rules that read the results."""

"""Samples and measures the model during and after a run. `results.diagnostics` has the rules that read the results."""

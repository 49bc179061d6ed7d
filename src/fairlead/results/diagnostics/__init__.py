"""Judges a run: the statistics, the measures of responses, the findings with their remedies, and the verdict.

Alarms, the terminal, the report, the studio, `evaluate` and `compare` only display what this package decides. It reads
logs and texts, never changes a run, and does not import torch.
"""

"""Hyperparameter sweeps: train a recipe repeatedly with different settings to optimise a metric."""

from fairlead.apps.sweep.plan import make_plan
from fairlead.apps.sweep.run import sweep
from fairlead.apps.sweep.show import format_plan, print_sweep

__all__ = ["format_plan", "make_plan", "print_sweep", "sweep"]

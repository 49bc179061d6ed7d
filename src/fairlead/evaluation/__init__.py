"""Evaluates finished runs: held-out metrics with confidence intervals, model comparison and cross-validation."""

from fairlead.evaluation.crossval import cross_validate
from fairlead.evaluation.evaluate import evaluate
from fairlead.results.diagnostics.statistics import Estimate

__all__ = ["Estimate", "cross_validate", "evaluate"]

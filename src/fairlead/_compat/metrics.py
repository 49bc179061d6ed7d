"""The released module `fairlead.evaluation.metrics`. Its intervals no longer resample, so they ignore ``seed``."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

import numpy as np

from fairlead.results.diagnostics import statistics
from fairlead.results.diagnostics.statistics import Estimate, Numbers, Prompts, correctness, estimate_mean

Groups = Sequence[Sequence[float]]
EXACT_PROMPTS = 13


def bootstrap_interval(groups: Groups, *, seed: int, resamples: int = 1000, level: float = 0.95) -> Estimate:
    return estimate_mean([float(np.mean(group)) for group in groups], alpha=1 - level)


def ratio_interval(
    numerators: Numbers, denominators: Numbers, *, seed: int, resamples: int = 1000, level: float = 0.95
) -> Estimate:
    return estimate_mean(numerators, weights=denominators, alpha=1 - level)


def win_rate(ours: Groups, theirs: Groups, *, seed: int) -> Estimate:
    shares = [float(correctness(np.subtract.outer(a, b)).mean()) for a, b in zip(ours, theirs, strict=True)]
    return statistics.estimate_proportion(shares)


def pair_accuracy(margins: Numbers, prompts: Prompts, *, seed: int) -> Estimate:
    return statistics.estimate_proportion(correctness(margins), prompts)


def paired_difference(ours: Numbers, theirs: Numbers, prompts: Prompts, *, seed: int) -> Estimate:
    return statistics.estimate_change(theirs, ours, prompts)


def pair_mean(values: Numbers, prompts: Prompts, *, seed: int) -> Estimate:
    return replace(estimate_mean(values, prompts), n=len(values))


def perplexity(nll: Numbers, tokens: Numbers, *, seed: int) -> Estimate:
    return statistics.estimate_perplexity(nll, tokens)

"""Fits a Bradley-Terry model to the outcomes of pairwise comparisons."""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray

from fairlead.results.diagnostics.statistics import Estimate, find_percentile_bounds, resample_prompts

PRIOR = 1.0
"""The number of ties added to every pair, so that a model that always wins has a finite strength."""


def fit_bradley_terry(wins: NDArray[np.float64], *, steps: int = 1000) -> NDArray[np.float64]:
    """Return log-strengths [n] with mean 0, where P(i beats j) = 1 / (1 + exp(s_j - s_i)) (Bradley and Terry 1952).

    ``wins`` [n, n] counts how often i beat j, with a tie counting as half for both. The fit uses the iteration p_i
    <- w_i / sum_j n_ij / (p_i + p_j) (Hunter 2004, eq. 3).
    """
    num_models = len(wins)
    won = wins + PRIOR / 2 * (1 - np.eye(num_models))
    played = won + won.T
    power = np.ones(num_models)
    for _ in range(steps):
        previous = power
        power = won.sum(1) / (played / np.add.outer(power, power)).sum(1)
        power /= np.exp(np.log(power).mean())
        if np.abs(np.log(power / previous)).max() < 1e-10:
            break
    return np.log(power)


def estimate_strengths(outcomes: NDArray[np.float64], *, seed: int, resamples: int = 200) -> list[Estimate]:
    """Return each model's mean win probability against the others, with a 95 % bootstrap interval over prompts.

    ``outcomes`` [prompts, n, n] is 1 where i beat j, 0.5 for a tie, 0 for a loss, and NaN where they were not
    compared.
    """
    wins = np.nan_to_num(outcomes)
    count = len(outcomes)

    def compute_win_rates(weights: NDArray[np.int64]) -> NDArray[np.float64]:
        log_strengths = fit_bradley_terry(np.tensordot(weights, wins, 1))
        probabilities = 1 / (1 + np.exp(-np.subtract.outer(log_strengths, log_strengths)))
        return (probabilities.sum(1) - 0.5) / (len(log_strengths) - 1)

    means = compute_win_rates(np.ones(count, np.int64))
    resampled = np.array([*map(compute_win_rates, resample_prompts(count, seed, resamples))])
    return [
        Estimate(float(m), *find_percentile_bounds(each), count) for m, each in zip(means, resampled.T, strict=True)
    ]

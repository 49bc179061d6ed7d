"""Win rates, and how often a model would win if its responses were as long as its opponent's.

Following Dubois et al. 2024 (arXiv:2404.04475), a logistic regression predicts the outcome of a comparison as
sigmoid(theta + phi * tanh(d / std(d))), where d is the difference in length in characters. The length-controlled win
rate is the prediction at d = 0, sigmoid(theta). The paper's term for the difficulty of a prompt is left out, because it
is fitted on many models' responses to a fixed set of prompts.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from fairlead.results.diagnostics.statistics import (
    Estimate,
    compute_margin,
    estimate_proportion,
    find_percentile_bounds,
    resample_prompts,
    sum_by_prompt,
)

Floats = NDArray[np.float64]

SLOPE_PENALTY = 0.01
"""The L2 penalty on phi, relative to the loss of one prompt. It keeps phi finite if length decides every comparison."""


class Outcome(NamedTuple):
    """One comparison of our response with the opponent's."""

    prompt: int
    """The index of the prompt."""
    win: float
    """1 for a win, 0.5 for a tie and 0 for a loss, or any probability."""
    length_difference: int
    """The length of our response minus that of the opponent's."""


def compare_by_score(
    ours: Iterable[Sequence[tuple[str, float]]], theirs: Iterable[Sequence[tuple[str, float]]]
) -> list[Outcome]:
    """Compare each of our (response, score) pairs with each of theirs. Both have one group per prompt."""
    return [
        Outcome(prompt, 0.5 if score == other_score else float(score > other_score), len(text) - len(other_text))
        for prompt, groups in enumerate(zip(ours, theirs, strict=True))
        for text, score in groups[0]
        for other_text, other_score in groups[1]
    ]


def estimate_win_rate(outcomes: Sequence[Outcome]) -> Estimate:
    """Return the share of comparisons that were won. Every prompt has the same weight, and ``n`` counts prompts."""
    wins, counts = sum_by_prompt([each.win for each in outcomes], [each.prompt for each in outcomes])
    return estimate_proportion(wins / counts)


def estimate_controlled_win_rate(*by_opponent: Sequence[Outcome], seed: int) -> Estimate:
    """Return the length-controlled win rate against one opponent, or its mean over several. ``n`` counts prompts.

    Every prompt has the same weight. Each bound is the wider of two 95 % bounds: the percentile bootstrap over prompts,
    and the regression's Wald interval. The bootstrap alone is too narrow when length decides almost every comparison.

    A resample in which our response is always the longer one, or always the shorter one, says nothing about equal
    lengths. It counts as 0 for the lower bound and 1 for the upper, so lengths that hardly overlap give [0, 1].
    """
    prompts = np.unique([outcome.prompt for outcomes in by_opponent for outcome in outcomes])
    count = len(prompts)
    multiplicities = np.array(
        [np.ones(count), *resample_prompts(count, seed)], float
    )  # The first row is the sample itself.
    fits = [_fit_resamples(outcomes, prompts, multiplicities) for outcomes in by_opponent]
    mean = float(np.mean([fit.rates[0] for fit in fits]))
    if count == 1:
        return Estimate(mean, None, None, 1)
    lows, highs = (np.mean([np.where(fit.overlaps, fit.rates, bound)[1:] for fit in fits], 0) for bound in (0, 1))
    low, high = np.mean([fit.wald_interval for fit in fits], 0)
    low = min(float(low), find_percentile_bounds(lows)[0])
    high = max(float(high), find_percentile_bounds(highs)[1])
    return Estimate(mean, low, high, count)


class _Fit(NamedTuple):
    rates: Floats
    """The win rate at equal lengths in the sample, followed by that in each resample."""
    overlaps: NDArray[np.bool_]
    """Whether neither side always has the longer response."""
    wald_interval: Floats


def _fit_resamples(outcomes: Sequence[Outcome], prompts: NDArray[np.int64], multiplicities: Floats) -> _Fit:
    """Fit the regression once per row of ``multiplicities`` [R, prompts], which says how often each prompt counts."""
    prompt_ids, wins, differences = np.array(outcomes, float).T
    owners = np.searchsorted(prompts, prompt_ids)
    weights = 1 / np.bincount(owners)[owners]
    # Comparisons with the same difference in length are summed, which bounds the cost of the fit.
    levels, level_of = np.unique(differences, return_inverse=True)
    totals, won = (
        np.array([np.bincount(level_of, values * row[owners]) for row in multiplicities], float)
        for values in (weights, weights * wins)
    )
    overlaps = (totals[:, levels <= 0].sum(1) > 0) & (totals[:, levels >= 0].sum(1) > 0)
    intercepts, variances = _fit_intercepts(np.tanh(levels / (differences.std() or 1.0)), totals, won)
    # The regression's variance is that of one win or loss per prompt. Ties vary less, and so do several comparisons.
    dispersion = 4 * np.mean((wins - 0.5) ** 2) * np.sqrt(weights.mean())
    margin = compute_margin(np.sqrt(dispersion * variances[0]), np.inf)
    return _Fit(_sigmoid(intercepts), overlaps, _sigmoid(intercepts[0] + np.array([-margin, margin])))


def _fit_intercepts(features: Floats, totals: Floats, won: Floats) -> tuple[Floats, Floats]:
    """Fit R logistic regressions by Newton's method, and return each one's theta and its variance.

    ``totals`` and ``won`` [R, L] are the weights of all comparisons and of the wins at each of the ``features`` [L].
    With only wins or only losses, theta is infinite and its variance is given as 0.
    """
    intercepts = np.where(won.any(1), np.inf, -np.inf)
    variances = np.zeros(len(won))
    is_mixed = won.any(1) & (won < totals).any(1)
    totals = totals[is_mixed]
    won = won[is_mixed]
    design = np.stack([np.ones_like(features), features], 1)
    penalty = np.diag([1e-12, SLOPE_PENALTY])
    products = (design[:, :, None] * design[:, None, :]).reshape(-1, 4)
    parameters = np.zeros((len(won), 2))
    for _ in range(100):
        predicted = _sigmoid(parameters @ design.T)
        gradient = (won - totals * predicted) @ design - parameters @ penalty
        covariance = np.linalg.inv(((totals * predicted * (1 - predicted)) @ products).reshape(-1, 2, 2) + penalty)
        step = (covariance @ gradient[..., None])[..., 0]
        size = np.abs(step).max(1, keepdims=True)
        parameters += step / np.maximum(size / 4, 1)  # A full step can overshoot where the loss is almost flat.
        intercepts[is_mixed] = parameters[:, 0]
        variances[is_mixed] = covariance[:, 0, 0]
        if not (size > 1e-7).any():
            break
    return intercepts, variances


def _sigmoid(logits: Floats) -> Floats:
    return (1 + np.tanh(logits / 2)) / 2

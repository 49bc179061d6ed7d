"""Every confidence interval and significance test. The prompt is always the unit of sampling.

A mean, a paired change or a proportion gets a Student's t interval in which the items of a prompt form one cluster. A
bootstrap would be too narrow for the 10 to 40 prompts that a small file holds out, so it is used only for statistics
that are not means, such as a correlation.
"""

from __future__ import annotations

import math
from collections.abc import Hashable, Iterator, Sequence
from dataclasses import asdict, dataclass, replace
from typing import Any

import numpy as np
from numpy.typing import ArrayLike, NDArray

Numbers = Sequence[float] | NDArray[Any]
Prompts = Sequence[Hashable] | NDArray[Any]

ALPHA = 0.05
RESAMPLES = 1000
MIN_PROMPTS = 8
"""With fewer held-out prompts, no change counts as evidence."""


@dataclass(frozen=True, slots=True)
class Estimate:
    """A mean with its 95 % interval over ``n`` prompts or pairs. ``low`` and ``high`` are None without an interval."""

    mean: float
    low: float | None = None
    high: float | None = None
    n: int | None = None

    def as_dict(self) -> dict[str, Any]:
        return asdict(self)

    def is_above(self, value: float) -> bool:
        """Return whether the whole interval is above ``value``."""
        return self.low is not None and self.low > value

    def is_below(self, value: float) -> bool:
        return self.high is not None and self.high < value

    def clip(self, low: float, high: float) -> Estimate:
        """Limit the interval to the values that the quantity can have."""
        if self.low is None or self.high is None:
            return self
        return replace(self, low=max(self.low, low), high=min(self.high, high))

    def clip_to_share(self, before: float) -> Estimate:
        """Limit the interval of a change, so that a share which was ``before`` stays between 0 and 1."""
        return self.clip(0.0 - before, 1.0 - before)


def compute_margin(error: float, count: float, alpha: float = ALPHA) -> float:
    """Return the half-width of Student's t interval, for a standard error that is based on ``count`` prompts."""
    from scipy.special import stdtrit

    return float(stdtrit(count - 1, 1 - alpha / 2) * error)


def estimate_mean(
    values: Numbers,
    prompts: Prompts | None = None,
    weights: Numbers | None = None,
    *,
    neutral: float | None = None,
    alpha: float = ALPHA,
    effective_size: int | None = None,
) -> Estimate:
    """Return sum(values) / sum(weights) with a cluster-robust t interval at the level 1 - ``alpha``.

    Args:
        prompts: identifies the prompt of each value. By default, each has its own. ``n`` counts prompts.
        neutral: the value that means no effect. Tied values indicate a discrete metric, whose sample variance can be
            zero by luck. One gain and one loss are then added to the interval's data, as by Agresti and Coull (1998).
        effective_size: limits the degrees of freedom where a few examples contribute most of the variance.
    """
    if not len(values):
        raise ValueError("an estimate needs at least one prompt")
    prompts = range(len(values)) if prompts is None else prompts
    sums, sizes = sum_by_prompt(values, prompts)
    sizes = sizes if weights is None else sum_by_prompt(weights, prompts)[0]
    mean = float(sums.sum() / sizes.sum())
    count = len(sums)
    if count < 2:
        return Estimate(mean, n=count)
    if neutral is not None and (effects := sums - neutral * sizes).any() and len(np.unique(effects)) < count:
        typical = math.sqrt(np.mean(effects[effects != 0] ** 2))
        size = sizes.mean()
        sums = np.append(sums, neutral * size + np.array([typical, -typical]))
        sizes = np.append(sizes, [size] * 2)
    center = float(sums.sum() / sizes.sum())
    error = math.sqrt(len(sums) * np.var(sums - center * sizes, ddof=1)) / sizes.sum()
    margin = compute_margin(error, min(count, effective_size or count), alpha)
    return Estimate(mean, center - margin, center + margin, count)


def estimate_proportion(outcomes: Numbers, prompts: Prompts | None = None) -> Estimate:
    """Return an accuracy, a win rate or another mean of values from 0 to 1. ``n`` counts outcomes."""
    return replace(estimate_mean(outcomes, prompts, neutral=0.5).clip(0.0, 1.0), n=len(outcomes))


def estimate_change(before: Numbers, after: Numbers, prompts: Prompts | None = None) -> Estimate:
    """Return the mean of after - before over paired items. ``n`` counts items."""
    change = replace(estimate_mean(np.subtract(after, before), prompts, neutral=0.0), n=len(after))
    return change.clip_to_share(float(np.mean(before))) if are_shares(before, after) else change


def are_shares(*samples: Numbers) -> bool:
    """Return whether all values are from 0 to 1, as those of accuracies, probabilities and pass/fail checks are."""
    return all(np.min(values) >= 0 and np.max(values) <= 1 for values in samples)


def find_direction(change: Estimate) -> int:
    """Return 1 if a change is measurably positive, -1 if it is measurably negative, and 0 otherwise."""
    return change.is_above(0) - change.is_below(0) if (change.n or 0) >= MIN_PROMPTS else 0


def is_share_higher(count: int, total: int, other_count: int, other_total: int) -> bool:
    """Return whether one share is measurably above that of an independent sample, by Fisher's exact test."""
    from scipy.stats import hypergeom

    p_value = hypergeom.sf(count - 1, total + other_total, count + other_count, total)
    return bool(p_value < ALPHA / 2)


def estimate_perplexity(nll: Numbers, tokens: Numbers) -> Estimate:
    """Return exp(total NLL / total tokens). ``nll``, in nats, and ``tokens`` have one sum per text."""
    nats = estimate_mean(nll, weights=tokens)
    low, high = (None if bound is None else math.exp(min(bound, 700)) for bound in (nats.low, nats.high))
    return Estimate(math.exp(nats.mean), low, high, nats.n)


def resample_prompts(count: int, seed: int, resamples: int = RESAMPLES) -> Iterator[NDArray[np.int64]]:
    """Yield bootstrap resamples (Efron 1979), each as the number of times that every prompt was picked."""
    rng = np.random.default_rng(seed)
    return (np.bincount(rng.integers(count, size=count), minlength=count) for _ in range(resamples))


def find_percentile_bounds(resampled: ArrayLike) -> tuple[float, float]:
    """Return the bootstrap's interval. Unlike scipy's, it skips resamples on which the statistic is undefined."""
    low, high = np.nanquantile(np.asarray(resampled, float), [ALPHA / 2, 1 - ALPHA / 2])
    return float(low), float(high)


def sign_flip_p_value(differences: Numbers, prompts: Prompts, *, seed: int, flips: int = 9999) -> float:
    """Return the two-sided p-value of the paired permutation test (Fisher 1935), which flips the sign of prompts.

    The test is exact if there are at most ``flips`` ways to assign the signs.
    """
    from scipy.stats import permutation_test

    def measure_total(sums: NDArray[Any], axis: int) -> NDArray[Any]:
        return np.abs(sums.sum(axis)).round(10)  # Totals that differ only by rounding are equally extreme.

    sums = sum_by_prompt(differences, prompts)[0]
    if np.count_nonzero(sums) < 2:
        return 1.0
    options: dict[str, Any] = {"permutation_type": "samples", "alternative": "greater", "random_state": seed}
    scaled = sums[sums != 0] / np.abs(sums).max()
    return float(permutation_test((scaled,), measure_total, n_resamples=flips, batch=256, **options).pvalue)


def correctness(margins: Numbers) -> NDArray[np.float64]:
    """Map margins [P] to 1 where the chosen response scores higher, 0.5 for a tie, and 0 where it scores lower."""
    return (np.sign(np.asarray(margins, float)) + 1) / 2


def sum_by_prompt(values: Numbers, prompts: Prompts) -> tuple[NDArray[Any], NDArray[Any]]:
    """Return the sum and the count of the values of each prompt."""
    positions = {prompt: position for position, prompt in enumerate(dict.fromkeys(prompts))}
    index = np.array([positions[prompt] for prompt in prompts], int)
    return np.bincount(index, weights=np.asarray(values, float)), np.bincount(index)

"""Finds a few scores that lie so far from all others that they decide a mean and a standard deviation by themselves."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

MAX_EXTREME_SHARE = 0.1
MIN_DISTANCE = 10.0
"""A score is extreme if it lies this many times the range of the ordinary scores outside that range. At a share of
1 %, such scores already have four times the variance of an even split between the ordinary ends.
"""


@dataclass(frozen=True, slots=True)
class Extremes:
    low: float
    high: float
    """The range of the ordinary scores."""
    share: float
    example: float

    @property
    def limits(self) -> tuple[float, float]:
        """Within these limits, an extreme score is still clearly the best or the worst."""
        width = self.high - self.low
        return self.low - width, self.high + width

    def describe(self) -> str:
        return (
            f"{self.share:.0%} of the scores are extreme outliers, such as {self.example:.4g}, "
            f"and the others lie between {self.low:.4g} and {self.high:.4g}"
        )


def find_extremes(scores: Sequence[float]) -> Extremes | None:
    """Scores that are all equal except for a few are those of a sparse reward, and have no extremes."""
    values = np.array(scores, float)
    if not len(values):
        return None
    low, high = map(float, np.quantile(values, [MAX_EXTREME_SHARE, 1 - MAX_EXTREME_SHARE], method="nearest"))
    distances = np.maximum(low - values, values - high)
    is_extreme = distances > MIN_DISTANCE * (high - low)
    if low == high or not is_extreme.any():
        return None
    ordinary = values[~is_extreme]
    return Extremes(
        float(ordinary.min()), float(ordinary.max()), float(is_extreme.mean()), float(values[distances.argmax()])
    )

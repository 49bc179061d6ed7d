"""Divides single ratings into good and bad responses."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Mapping
from dataclasses import dataclass, field
from itertools import accumulate

COMMON_SCALES = ((0, 1), (-1, 1), (1, 5), (0, 5), (1, 10), (0, 10), (0, 100))
"""Ratings need not reach both ends of these. The first that contains them all is their scale."""
RARE_SCALES = ((0, 2), (1, 3), (0, 3), (1, 4), (0, 4), (1, 6), (1, 7), (-2, 2), (-3, 3), (-5, 5), (-10, 10))
"""They are recognised only from whole numbers that reach both ends."""
MAX_OUTLIER_SHARE = 0.02
"""Up to this share of the ratings, at each end, can be mistakes that say nothing about the scale."""


@dataclass
class RatingColumn:
    """Collects the ratings of the rows that have a response."""

    places: defaultdict[float | None, list[str]] = field(default_factory=lambda: defaultdict(list))
    """The rows with each rating. None stands for those that lack one."""

    @property
    def counts(self) -> dict[float, int]:
        return {score: len(places) for score, places in self.places.items() if score is not None}


@dataclass(frozen=True, slots=True)
class Division:
    min_score: float
    """The lowest good rating."""
    neutral: float | None
    """A rating exactly in the middle of the scale is neither good nor bad."""
    reason: str


def find_outliers(scores: Mapping[float, int]) -> list[float]:
    """Return the few ratings, such as a 55 or a 999, that lie further outside the scale of the bulk than its range.

    A rare rating within that scale is no outlier. It may be one of the only bad responses.
    """
    ordered = [score for score in sorted(scores) for _ in range(scores[score])]
    margin = int(MAX_OUTLIER_SHARE * len(ordered))
    bulk = Counter(ordered[margin : len(ordered) - margin])
    if len(bulk) == 1 or (scale := find_scale(bulk)) is None:
        return []

    low, high = scale
    width = high - low
    return [score for score in sorted(scores) if not low - width <= score <= high + width]


def find_scale(scores: Mapping[float, int]) -> tuple[int, int] | None:
    ends = min(scores), max(scores)
    are_whole = all(score.is_integer() for score in scores)
    if are_whole and ends in RARE_SCALES:
        return int(ends[0]), int(ends[1])
    # Other numbers in such a wide range are as likely to be the scores of a reward model.
    scales = COMMON_SCALES if all((10 * score).is_integer() for score in scores) else ((0, 1), (1, 5))
    return next(((low, high) for low, high in scales if low <= ends[0] and ends[1] <= high), None)


def divide_ratings(scores: Mapping[float, int]) -> Division:
    """``scores`` has the number of rows for each of at least two ratings."""
    ordered = sorted(scores)
    if (scale := find_scale(scores)) is None:
        num_below = dict(zip(ordered[1:], accumulate(scores[score] for score in ordered), strict=False))
        half = sum(scores.values()) / 2
        min_score = min(num_below, key=lambda score: abs(num_below[score] - half))
        return Division(min_score, None, "The ratings have no known scale, so they are divided at their median.")

    low, high = scale
    middle = (low + high) / 2
    min_score = next((score for score in ordered if score > middle), float(high))
    reason = f"The ratings are on a scale from {low} to {high}, and are divided at its middle."
    return Division(min_score, middle if middle in scores else None, reason)

"""Tells from the mean scores of a run's rounds whether the score is still rising.

`Plateau` is a precise version of RAFT's stopping rule: the reward oscillates around the same level for three rounds
(Dong et al. 2023).
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from statistics import correlation, fmean, variance
from typing import Any, SupportsFloat

from fairlead.results.diagnostics.heldout import find_obstacle
from fairlead.results.diagnostics.runs import Row
from fairlead.results.diagnostics.statistics import estimate_mean

MIN_TREND_ROUNDS = 8
MIN_WINDOW = 5
NUM_WINDOWS = 8
LEVEL_SHARE = 0.15
"""A score has levelled off if its latest rounds added at most this share of its whole rise."""


def may_be_rising(scores: Sequence[float]) -> bool:
    """Return whether the scores' slope is at least one standard error above zero, or it is too early to tell."""
    if len(scores) < MIN_TREND_ROUNDS:
        return True
    return len(set(scores)) > 1 and correlation(range(len(scores)), scores) > 1 / math.sqrt(len(scores) - 1)


def choose_window(planned_rounds: int) -> int:
    """Return the number of rounds that `has_levelled_off` averages over."""
    return max(MIN_WINDOW, planned_rounds // NUM_WINDOWS)


def has_levelled_off(scores: Sequence[float], window: int) -> bool:
    """Return whether the scores rose clearly, and the last ``window`` ones added little even if they were unlucky."""
    if len(scores) <= 2 * window:
        return False
    first = scores[: window // 2]
    previous = scores[-2 * window : -window]
    latest = scores[-window:]
    rise = fmean(latest) - fmean(first)
    error = math.sqrt((variance(previous) + variance(latest)) / window)
    return rise > 0 and max(0.0, fmean(latest) - fmean(previous)) + error <= LEVEL_SHARE * rise


def is_heldout_rising(rows: Sequence[Row], since: int) -> bool:
    """Return whether the best evaluation is the latest one, or one from the step ``since`` on. Ties go to the first.

    ``rows`` are those of heldout.jsonl. A score that every response gets is taken to be the highest possible.
    """
    comparable = [row for row in rows if find_obstacle(row, rows[-1]) is None]
    if len(comparable) < 2 or len(set(rows[-1]["values"])) == 1:
        return False
    best = max(comparable, key=lambda row: fmean(row["values"]))
    return best is not comparable[0] and best["step"] >= min(since, rows[-1]["step"])


def mean_with_margin(by_prompt: Iterable[Iterable[SupportsFloat]]) -> tuple[float, float]:
    """Return the mean score and the half-width of its 95 % confidence interval.

    Scores are averaged per prompt first, ignoring discarded (NaN) responses. The interval is computed over prompts.
    """
    groups = ([score for score in map(float, scores) if not math.isnan(score)] for scores in by_prompt)
    estimate = estimate_mean([fmean(group) for group in groups if group] or [math.nan])
    return estimate.mean, 0.0 if estimate.high is None else estimate.high - estimate.mean


class Plateau:
    """Tracks the mean score and its confidence interval over the most recent rounds."""

    def __init__(self, rounds: int | None) -> None:
        self._rounds = rounds
        self._levels: list[tuple[float, float]] = []

    def after_round(self, mean: float, margin: float) -> str:
        """Record a round, and return the reason to stop or an empty string.

        The run should stop if the last ``rounds`` means are all within the interval of the round before them, and
        the newest mean is not the highest of these.
        """
        if self._rounds is None:
            return ""
        self._levels = [*self._levels, (mean, margin)][-self._rounds - 1 :]
        (first, half_width), *later = self._levels
        inside = all(abs(mean - first) <= half_width for mean, _ in later)
        if len(later) < self._rounds or not inside or mean >= max(mean for mean, _ in self._levels[:-1]):
            return ""
        means = ", ".join(f"{mean:.4g}" for mean, _ in later)
        plural = "s" if len(later) > 1 else ""
        return (
            f"the mean score has stayed within {first:.4g} +- {half_width:.4g} for {len(later)} round{plural} "
            f"({means}) and is no longer rising"
        )

    def state_dict(self) -> dict[str, Any]:
        return {"levels": self._levels}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self._levels = [(float(mean), float(margin)) for mean, margin in state["levels"]]

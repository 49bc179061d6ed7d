"""Tells from the mean scores of a run's rounds whether the score is still rising.

`Plateau` is a precise version of RAFT's stopping rule: the reward oscillates around the same level for three rounds
(Dong et al. 2023).
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from statistics import fmean
from typing import Any, SupportsFloat

from fairlead.results.diagnostics.statistics import estimate_mean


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

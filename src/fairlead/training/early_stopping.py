"""Follows a metric, to find its best step and to stop a run when it no longer improves."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any

from fairlead.types import Progress


def is_better(metric: str, value: float, than: float) -> bool:
    """Return whether ``value`` is better than ``than``.

    Lower is better if the metric's name ends in ``loss`` or ``perplexity``, or starts with a minus sign.
    """
    lower_is_better = metric.startswith("-") or metric.endswith(("loss", "perplexity"))
    return value < than if lower_is_better else value > than


class BestStep:
    """Remembers at which step a metric was best. Steps before ``first_step`` do not count."""

    def __init__(self, metric: str | None, first_step: int = 0) -> None:
        self._metric = metric or ""
        self._first_step = first_step
        self.step: int | None = None
        self.value: float | None = None

    def after_step(self, progress: Progress) -> None:
        value = progress.metrics.get(self._metric.removeprefix("-"))
        if value is None or math.isnan(value) or progress.step < self._first_step:
            return
        if self.value is None or is_better(self._metric, value, self.value):
            self.step = progress.step
            self.value = value

    def state_dict(self) -> dict[str, Any]:
        return {"best_step": self.step, "best_value": self.value}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self.step = state["best_step"]
        self.value = state["best_value"]


class EarlyStopping:
    """An observer that counts the evaluations since the best one. Without a ``limit``, it never stops the run."""

    def __init__(self, metric: str | None, limit: int | None) -> None:
        self._metric = metric or ""
        self._limit = limit
        self._best: float | None = None
        self._since_best = 0

    @property
    def is_over(self) -> bool:
        return self._limit is not None and self._since_best >= self._limit

    def describe(self) -> str:
        return f"{self._metric} has not improved for {self._limit} evaluations"

    def after_step(self, progress: Progress) -> None:
        value = progress.metrics.get(self._metric.removeprefix("-"))
        if value is None:
            return
        if self._best is None or is_better(self._metric, value, self._best):
            self._best = value
            self._since_best = 0
        else:
            self._since_best += 1

    def close(self) -> None: ...

    def state_dict(self) -> dict[str, Any]:
        return {"best": self._best, "since": self._since_best}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self._best = state["best"]
        self._since_best = int(state["since"])

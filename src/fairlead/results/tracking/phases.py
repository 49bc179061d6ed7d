"""Measures where the time of a run goes."""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Generator, Mapping
from contextlib import contextmanager

PREFIX = "performance/share_"


class PhaseTimer:
    """Adds up the seconds of each phase since its creation. Time outside every phase counts as training."""

    def __init__(self) -> None:
        self._started = time.monotonic()
        self._seconds: defaultdict[str, float] = defaultdict(float)

    @contextmanager
    def measure(self, phase: str) -> Generator[None]:
        """Time a block or a function. Phases must not be nested."""
        started = time.monotonic()
        try:
            yield
        finally:
            self._seconds[phase] += time.monotonic() - started

    def add(self, seconds: Mapping[str, float]) -> None:
        for phase, duration in seconds.items():
            self._seconds[phase] += duration

    def compute_shares(self) -> dict[str, float]:
        """Return each phase's share of the time so far, by the name of its metric."""
        total = max(time.monotonic() - self._started, 1e-9)
        seconds = {**self._seconds, "training": total - sum(self._seconds.values())}
        return {f"{PREFIX}{phase}": round(duration / total, 4) for phase, duration in seconds.items()}

    @property
    def seconds(self) -> float:
        return time.monotonic() - self._started

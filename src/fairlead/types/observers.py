"""Protocols for objects that are notified after every training step."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Protocol


@dataclass(frozen=True, slots=True)
class Progress:
    """The state that an observer receives after each optimizer step. It is read-only, including the metrics."""

    step: int
    num_steps: int
    metrics: Mapping[str, float]
    tokens: int
    """Tokens trained on since the start of the run, excluding padding."""
    seconds: float
    """Training time since the start of the run, including the time before any resume."""


class Observer(Protocol):
    """Is called after every step, and must not change the training. That is left to `fairlead.run.interventions`."""

    def after_step(self, progress: Progress) -> None: ...

    def close(self) -> None:
        """Release resources. This is called once, even if the run fails."""
        ...


class Sink(Protocol):
    """Sends metrics to a tracker. A sink raises if it cannot start, but a failure to log never stops the run."""

    def log(self, metrics: Mapping[str, float], step: int) -> None: ...

    def close(self) -> None: ...

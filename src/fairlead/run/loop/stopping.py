"""Tells the training loop when a run ends before its planned number of steps, and says why."""

from __future__ import annotations

from dataclasses import dataclass

from fairlead.run.interventions.applied import Interventions
from fairlead.run.interventions.evidence import EvaluationEvidence
from fairlead.run.loop.callbacks import Callbacks
from fairlead.run.monitoring.overoptimisation import OveroptimisationMonitor
from fairlead.types import Progress, Rounds, Source


@dataclass(frozen=True, slots=True)
class Stop:
    reason: str
    """It is empty if the run has simply reached its length."""
    is_abrupt: bool = False
    """Whether the run ended at an arbitrary step, which has yet to be evaluated and saved as the last one."""


class Stopping:
    """An intervention or one of the user's callbacks may end a run. A source may also run out early."""

    def __init__(
        self, source: Source, interventions: Interventions, monitor: OveroptimisationMonitor, callbacks: Callbacks
    ) -> None:
        self._source = source
        self._interventions = interventions
        self._monitor = monitor
        self._callbacks = callbacks
        self._announced_steps = source.num_steps
        """The length of the run as the observers of the latest step saw it."""

    def after_step(self, progress: Progress, *, is_repeated: bool = False) -> None:
        """Show the interventions a step's evaluation. The monitor must have seen it, and the checkpointer not yet."""
        monitor = self._monitor
        overoptimised_after = monitor.best_step if monitor.is_overoptimised else None
        evidence = EvaluationEvidence(progress.step, progress.num_steps, progress.metrics, overoptimised_after)
        self._interventions.review(evidence, is_repeated=is_repeated)

    def close(self) -> None: ...

    def is_due(self) -> bool:
        """Return whether to stop. The training loop asks before its first step, and after every step."""
        self._announced_steps = self._source.num_steps
        return bool(self._interventions.stop_reason) or self._callbacks.has_stopped

    def explain(self, step: int) -> Stop:
        """Return why the training loop has ended at ``step``."""
        if self._interventions.stop_reason:
            return Stop(self._interventions.stop_reason)

        had_steps_left = step < self._announced_steps
        if had_steps_left and self._callbacks.has_stopped:
            return Stop("a callback ended the run", is_abrupt=True)
        reason = self._source.ended if isinstance(self._source, Rounds) else ""
        return Stop(reason, is_abrupt=had_steps_left)

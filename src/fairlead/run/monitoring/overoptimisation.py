"""Watches an online run for over-optimisation of its reward."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import asdict

from fairlead.algorithms.settings.online import SamplingSettings
from fairlead.algorithms.shared.context import RunContext
from fairlead.results.diagnostics.overoptimisation import Assessment, assess_run
from fairlead.results.diagnostics.runs import Row, read_run
from fairlead.results.tracking import RunDirectory
from fairlead.types import Progress
from fairlead.utils.messages import WarningText


class OveroptimisationMonitor:
    """An observer that assesses the reward after each evaluation. Interventions may act on the result.

    It has no state in the checkpoint. Like the verdict and the report, it reads the evaluations from the run's logs,
    which a resumed run truncates to its checkpoint.
    """

    def __init__(self, directory: RunDirectory, stage: RunContext, report: Callable[[str], None]) -> None:
        self._directory = directory
        self._ranks = stage.ranks
        self._report = report
        settings = stage.settings if isinstance(stage.settings, SamplingSettings) and stage.is_evaluated else None
        self._is_active = settings is not None
        self._stops = settings is not None and settings.stop_when_overoptimised is True
        self.assessment: Assessment | None = None

    @property
    def best_step(self) -> int | None:
        """The step to go back to if the reward is over-optimised, now or later."""
        return None if self.assessment is None else self.assessment.best_step

    @property
    def is_overoptimised(self) -> bool:
        return self.assessment is not None and self.assessment.is_overoptimised

    def after_step(self, progress: Progress) -> None:
        if "eval/score" not in progress.metrics:
            return
        was_overoptimised = self.is_overoptimised
        self.update()
        if self.is_overoptimised and not was_overoptimised and not self._stops and progress.step < progress.num_steps:
            message = f"the reward seems over-optimised after step {self.best_step}; that checkpoint is kept"
            self._report(WarningText(message))

    def update(self) -> None:
        """Assess the evaluations that have been logged so far. All ranks must call this together."""
        if self._is_active:
            fields = self._ranks.broadcast(self._assess)
            self.assessment = Assessment(**fields) if fields else None

    def close(self) -> None: ...

    def _assess(self) -> Row | None:
        assessment = assess_run(read_run(self._directory.path))
        if assessment is None:
            return None
        return asdict(assessment)

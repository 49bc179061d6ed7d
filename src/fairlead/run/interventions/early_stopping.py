"""Ends a run when its best metric has not improved for `train.early_stopping_patience` evaluations."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from fairlead.run.interventions.base import Action, Intervention, Setup
from fairlead.run.interventions.evidence import EvaluationEvidence
from fairlead.training.early_stopping import EarlyStopping
from fairlead.types import Progress


class StopWithoutImprovement(Intervention):
    name = "early_stopping"

    def __init__(self, setup: Setup) -> None:
        super().__init__(setup)
        train = setup.stage.recipe.train
        self._patience = EarlyStopping(train.best_metric or setup.algorithm.best, train.early_stopping_patience)

    def describe(self) -> str:
        return f"ends when {self._patience.describe()}"

    def review(self, evidence: EvaluationEvidence) -> Action | None:
        self._patience.after_step(Progress(evidence.step, evidence.num_steps, evidence.metrics, 0, 0.0))
        return self._stop(self._patience.describe()) if self._patience.is_over else None

    def state_dict(self) -> dict[str, Any]:
        return self._patience.state_dict()

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self._patience.load_state_dict(state)

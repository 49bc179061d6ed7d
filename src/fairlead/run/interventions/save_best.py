"""Saves the weights of the step at which `train.best_metric` was best, instead of the last ones."""

from __future__ import annotations

from fairlead.run.interventions.base import Intervention
from fairlead.run.interventions.evidence import CheckpointEvidence


class SaveBest(Intervention):
    name = "save_best"

    def choose_step(self, evidence: CheckpointEvidence) -> int | None:
        # The best value of an over-optimised reward is not worth saving, unless the user named the metric.
        if evidence.overoptimised_after is not None and self._stage.recipe.train.best_metric is None:
            return evidence.overoptimised_after
        return evidence.best_step

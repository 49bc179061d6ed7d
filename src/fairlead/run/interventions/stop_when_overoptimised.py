"""Ends a run at the first evaluation that finds its reward over-optimised, and saves the weights from before that."""

from __future__ import annotations

from fairlead.run.interventions.base import Action, Intervention
from fairlead.run.interventions.evidence import CheckpointEvidence, EvaluationEvidence


class StopWhenOveroptimised(Intervention):
    name = "stop_when_overoptimised"

    def review(self, evidence: EvaluationEvidence) -> Action | None:
        is_last_step = evidence.step >= evidence.num_steps
        if evidence.overoptimised_after is None or is_last_step:
            return None
        return self._stop(f"the reward was over-optimised after step {evidence.overoptimised_after}")

    def choose_step(self, evidence: CheckpointEvidence) -> int | None:
        return evidence.overoptimised_after

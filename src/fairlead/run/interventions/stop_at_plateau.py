"""Ends an online run when its training score has risen, and the remaining rounds could add very little."""

from __future__ import annotations

from collections.abc import Mapping
from statistics import fmean
from typing import Any

from fairlead.results.diagnostics.plateau import MIN_TREND_ROUNDS, has_levelled_off
from fairlead.run.interventions.base import Action, Intervention, NotApplicableError, Setup
from fairlead.run.interventions.evidence import StepEvidence


class StopAtPlateau(Intervention):
    name = "stop_at_plateau"

    def __init__(self, setup: Setup) -> None:
        super().__init__(setup)
        if setup.rounds is None:
            raise NotApplicableError("the algorithm collects its responses in its own way")

    def decide(self, evidence: StepEvidence) -> Action | None:
        rounds = evidence.rounds
        if rounds is None or rounds.new is None:
            return None
        rounds_left = (evidence.num_steps - evidence.step) // rounds.steps_per_round
        if rounds_left > 0 and has_levelled_off(rounds.means, rounds_left):
            return self._stop(f"the mean score has levelled off at {fmean(rounds.means[-MIN_TREND_ROUNDS:]):.3g}")
        return None

    def state_dict(self) -> dict[str, Any]:
        return {"stop_reason": self.stop_reason}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self.stop_reason = state["stop_reason"]

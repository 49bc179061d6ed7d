"""Ends an online run when it has nearly spent its KL budget, unless its reward may go beyond that budget."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from fairlead.run.interventions import budget
from fairlead.run.interventions.base import Action, Intervention, NotApplicableError, Setup
from fairlead.run.interventions.evidence import StepEvidence

SPENT_SHARE = 0.85
"""The steered rate is too low to matter once this share of the budget is spent."""


class StopAtBudget(Intervention):
    name = "stop_at_budget"
    needs_movement = True

    def __init__(self, setup: Setup) -> None:
        super().__init__(setup)
        if setup.rounds is None:
            raise NotApplicableError("the algorithm collects its responses in its own way")
        self._budget = budget.get_budget(setup.stage)

    def describe(self) -> str:
        exception = " unless the reward is a verifier" if budget.exempts_verifier(self._stage) else ""
        return f"ends at a KL of {SPENT_SHARE * self._budget:.2g} nats{exception}"

    def decide(self, evidence: StepEvidence) -> Action | None:
        measured = evidence.measured
        if measured is None or measured.floor > 0 or evidence.step >= evidence.num_steps:
            return None
        kl = measured.movement.kl
        if kl >= SPENT_SHARE * self._budget:
            return self._stop(f"the model has moved by {kl:.2g} of the {self._budget:g} nats of optim.kl_budget")
        return None

    def state_dict(self) -> dict[str, Any]:
        return {"stop_reason": self.stop_reason}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self.stop_reason = state["stop_reason"]

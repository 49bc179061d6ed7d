"""Ends a run on a verifier, which no KL budget limits, if its responses to other requests stay harmed."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from fairlead.run.interventions.base import Action, Intervention, NotApplicableError, Setup
from fairlead.run.interventions.evidence import StepEvidence

LASTING_LOOKS = 3
"""Harm that this many looks in a row have found is not being repaired."""


class StopOnHarm(Intervention):
    name = "stop_on_harm"
    needs_start = True

    def __init__(self, setup: Setup) -> None:
        super().__init__(setup)
        if not setup.open_harm_check().prompts:
            raise NotApplicableError("it needs a chat template, and room for the built-in prompts")
        self._num_harmful_looks = 0
        self._lasting_harm = ""

    @property
    def needs_harm(self) -> bool:
        return True

    def decide(self, evidence: StepEvidence) -> Action | None:
        self._count_looks(evidence)
        has_verifier = evidence.rounds is not None and evidence.rounds.has_verifier
        if self._lasting_harm and has_verifier and evidence.step < evidence.num_steps:
            return self._stop(f"in {LASTING_LOOKS} looks in a row, {self._lasting_harm}")
        return None

    def _count_looks(self, evidence: StepEvidence) -> None:
        if evidence.harm is None:
            return
        self._num_harmful_looks = self._num_harmful_looks + 1 if evidence.harm.description else 0
        if self._num_harmful_looks >= LASTING_LOOKS:
            self._lasting_harm = evidence.harm.description

    def state_dict(self) -> dict[str, Any]:
        harm = {"harmful_looks": self._num_harmful_looks, "lasting_harm": self._lasting_harm}
        return harm | {"stop_reason": self.stop_reason}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self._num_harmful_looks = state["harmful_looks"]
        self._lasting_harm = state["lasting_harm"]
        self.stop_reason = state["stop_reason"]

"""Ends a run that has gone bad. `Ending` then saves its last sound weights.

By default, the only sign is damage to the responses after a quarter of the run, so it makes no difference how often the
user evaluates. If the user asks for the intervention, the evidence of their evaluations counts too.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from fairlead.errors import Interrupted, RanksError, describe_error
from fairlead.results.diagnostics.damage import DefectFinding
from fairlead.run.interventions.base import Action, Intervention, Setup
from fairlead.run.interventions.catalog import Job, get_stop_setting
from fairlead.run.interventions.evidence import CheckpointEvidence, EvaluationEvidence, StepEvidence
from fairlead.run.monitoring.candidates import list_part_starts
from fairlead.run.monitoring.interim_check import InterimCheck
from fairlead.run.monitoring.response_check import can_check_responses
from fairlead.utils import messages


class StopWhenOveroptimised(Intervention):
    name = "stop_when_overoptimised"

    def __init__(self, setup: Setup) -> None:
        super().__init__(setup)
        stage = setup.stage
        self._reads_evaluations = get_stop_setting(stage.recipe) is True or self.name in setup.named

        # A function or a rubric is the goal itself, so the form of the responses is no reason to stop pursuing it.
        self.needs_start = can_check_responses(stage) and Job(stage.recipe, stage.objects).has_only_reward_models
        self._checked_steps = list_part_starts(setup.num_steps) if self.needs_start else set[int]()
        self._check = InterimCheck(stage, setup.use_start)
        self._damage = ""

    def decide(self, evidence: StepEvidence) -> Action | None:
        if evidence.step not in self._checked_steps or evidence.step >= evidence.num_steps:
            return None
        if not (damage := self._find_damage()):
            return None
        self._damage = damage[0].describe().removesuffix(".")
        return self._stop(self._damage)

    def _find_damage(self) -> list[DefectFinding]:
        try:
            return self._check.find_damage()
        except (Interrupted, RanksError):
            raise
        except Exception as error:  # The final check may still succeed, so this must not cost the run.
            if self._stage.ranks.is_main_process:
                messages.warn(f"warning: the responses could not be checked during the run: {describe_error(error)}")
            return []

    def review(self, evidence: EvaluationEvidence) -> Action | None:
        is_last_step = evidence.step >= evidence.num_steps
        if not self._reads_evaluations or evidence.overoptimised_after is None or is_last_step:
            return None
        return self._stop(f"the reward was over-optimised after step {evidence.overoptimised_after}")

    def choose_step(self, evidence: CheckpointEvidence) -> int | None:
        return evidence.overoptimised_after if self._reads_evaluations else None

    def state_dict(self) -> dict[str, Any]:
        return {"damage": self._damage, "num_steps": self._setup.num_steps}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        if state.get("num_steps") == self._setup.num_steps:  # A user who lengthens the run wants it to go on.
            self._damage = self.stop_reason = state["damage"]

"""Looks for damage to the responses while a run trains. It leaves the weights and the random numbers as they were."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, nullcontext

from fairlead.algorithms.shared.context import RunContext
from fairlead.results.diagnostics.damage import CheckRecord, DefectFinding, Intent
from fairlead.results.diagnostics.selection import START, Candidate, Purpose, check_candidate
from fairlead.run.monitoring.response_check import ResponseCheck
from fairlead.utils.devices import keep_random_state


class InterimCheck:
    """The `Evidence` on the present weights of a run against a reward model. All ranks must use it together."""

    def __init__(self, stage: RunContext, use_start: Callable[[], AbstractContextManager[None]]) -> None:
        self._stage = stage
        self._use_start = use_start
        self._checks: dict[int | None, ResponseCheck] = {}
        """The check for the present length limit. It keeps the starting model's responses from one look to the next."""

    def find_damage(self) -> list[DefectFinding]:
        """Read the prompts that are reserved for selection, so that those of the verdict decide nothing here."""
        stage = self._stage
        with (
            stage.phases.measure("checking"),
            stage.progress("checking the responses"),
            keep_random_state(stage.models.device),
        ):
            check = check_candidate(self, Candidate(stage.step()), "selection")
        return [] if check is None else check.assessment.damage

    def compare(self, candidate: Candidate, purpose: Purpose, num_looks: Mapping[str, int]) -> CheckRecord:
        limit = self._stage.position.raised_limit
        if limit not in self._checks:
            self._checks = {limit: ResponseCheck(self._stage, self._use_weights, is_interim=True)}
        return self._checks[limit].compare(candidate, purpose, num_looks)

    def evaluate(self, candidate: Candidate) -> None:
        """The objective says nothing about damage."""

    def find_intent(self, candidate: Candidate) -> Intent:
        return Intent(accepted=self._stage.recipe.train.accept_defects)

    def _use_weights(self, candidate: Candidate) -> AbstractContextManager[None]:
        return self._use_start() if candidate == START else nullcontext()

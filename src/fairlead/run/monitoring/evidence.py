"""Measures a run's candidates when the selector asks for them."""

from __future__ import annotations

from collections.abc import Callable, Mapping

from fairlead.algorithms.shared.context import RunContext
from fairlead.results.diagnostics.damage import CheckRecord, Intent
from fairlead.results.diagnostics.heldout import has_verifier, judge_rows
from fairlead.results.diagnostics.outcome import Result
from fairlead.results.diagnostics.runs import Row
from fairlead.results.diagnostics.selection import START, Candidate, Evidence, Purpose
from fairlead.results.tracking import RunDirectory
from fairlead.rollout.rewards.settings import is_learned, is_reward_model, sources
from fairlead.run.monitoring.candidates import Candidates
from fairlead.run.monitoring.response_check import ResponseCheck


class RunEvidence:
    """The `Evidence` of a run that has finished training. All ranks must use it together."""

    def __init__(
        self,
        stage: RunContext,
        candidates: Candidates,
        evaluate: Callable[[], dict[str, float]],
        check: ResponseCheck | None,
        *,
        has_edited_code: bool = False,
    ) -> None:
        """With ``has_edited_code``, the logged evaluations may be those of another reward function or agent."""
        self._stage = stage
        self._candidates = candidates
        self._evaluate = evaluate
        self.check = check
        logged = stage.ranks.broadcast(lambda: RunDirectory(stage.folder).read_jsonl("heldout.jsonl"))
        self._has_verifier = has_verifier(logged)
        self.rows: dict[Candidate, Row] = {Candidate(row["step"]): row for row in logged}
        self.metrics: dict[Candidate, dict[str, float]] = {}
        """The metrics of the evaluations that the run's logs lack."""
        limit = stage.position.raised_limit
        self._outdated = {
            candidate for candidate, row in self.rows.items() if has_edited_code or row.get("raised_limit") != limit
        }
        """The candidates that were evaluated with other code or a lower length limit, and so cannot be compared."""

    def get_row(self, candidate: Candidate) -> Row | None:
        """Return an evaluation without repeating it. An outdated one has a setup of its own, so it equals no other."""
        row = self.rows.get(candidate)
        return row | {"setup": candidate.describe()} if row and candidate in self._outdated else row

    def evaluate(self, candidate: Candidate) -> Row | None:
        if (candidate in self.rows and candidate not in self._outdated) or START not in self.rows:
            return self.rows.get(candidate)

        with self._candidates.use(candidate), self._stage.heldout.collect(is_logging=False) as recorded:
            self.metrics[candidate] = self._evaluate()

        row = Row(step=candidate.step)
        for values in recorded:
            row.update(values)
        self.rows[candidate] = row
        self._outdated.discard(candidate)
        return row

    def compare(self, candidate: Candidate, purpose: Purpose, num_looks: Mapping[str, int]) -> CheckRecord | None:
        if self.check is None or candidate == START:
            return None
        stage = self._stage
        with stage.phases.measure("checking"), stage.progress(f"checking the responses of {candidate.describe()}"):
            return self.check.compare(candidate, purpose, num_looks)

    def find_intent(self, candidate: Candidate) -> Intent:
        return derive_intent(self._stage, self, candidate, self._has_verifier)


def derive_intent(stage: RunContext, evidence: Evidence, candidate: Candidate, is_verifiable: bool) -> Intent:
    start = evidence.evaluate(START)
    rewards = sources(stage.objects.get("reward", stage.recipe.common.reward))
    follows_rubric = any(map(is_learned, rewards)) and not any(map(is_reward_model, rewards))
    return Intent(
        is_verified=(is_verifiable or follows_rubric)
        and judge_rows(start, evidence.evaluate(candidate)) == Result.IMPROVED,
        imitates=start is not None and start["kind"] == "nll",
        accepted=stage.recipe.train.accept_defects,
        may_check_only_form=start is not None and not start.get("is_verifier"),
    )

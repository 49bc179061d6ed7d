"""Decides the result of a verdict from all evidence on a model, with one ordered table."""

from __future__ import annotations

from dataclasses import dataclass

from fairlead.results.diagnostics.damage import ResponseAssessment
from fairlead.results.diagnostics.outcome import Result, Verdict

GAINS = (Result.IMPROVED, Result.SPECIALISED)


@dataclass(frozen=True, slots=True)
class Grounds:
    """What Fairlead has measured by itself. The user's metric, votes and judge are sections of the verdict."""

    objective: Result
    is_damaged: bool = False
    has_loss: bool = False
    """Whether the model became worse at requests outside its task."""
    is_doubted: bool = False
    """Whether a gain of the objective may not be real."""

    @classmethod
    def weigh(cls, objective: Result, responses: ResponseAssessment | None, *, is_doubted: bool = False) -> Grounds:
        if responses is None:
            return cls(objective, is_doubted=is_doubted)

        # A narrow task explains why responses look unusual, so they raise no doubt about it.
        has_loss = bool(responses.select("specialised"))
        looks_wrong = not has_loss and bool(responses.select("unconfirmed"))
        return cls(objective, bool(responses.damage), has_loss, is_doubted or looks_wrong)

    @classmethod
    def recover(cls, verdict: Verdict) -> Grounds:
        """Return the grounds of a stored verdict, so that new evidence can be added to it."""
        result = verdict.result or Result.TOO_LITTLE
        statuses = {finding.get("status") for finding in verdict.responses.findings} if verdict.responses else set()
        return cls(
            objective=Result.IMPROVED if result in (*GAINS, Result.UNCONFIRMED, Result.DAMAGED) else result,
            is_damaged=result is Result.DAMAGED or "damage" in statuses,
            has_loss=result is Result.SPECIALISED or "specialised" in statuses,
            is_doubted=result is Result.UNCONFIRMED,
        )


def find_gain(objective: Result, verdict: Verdict) -> Result:
    """Return what the most direct evidence says: the user's metric, their votes, their judge, or else the objective."""
    if verdict.user_metric is not None:
        return verdict.user_metric.result
    opinions = [each.result for each in (verdict.votes, verdict.judge) if each is not None]
    return next((result for result in opinions if result is not Result.UNCHANGED), objective)


def decide_result(grounds: Grounds, verdict: Verdict | None = None) -> Result:
    """Return the result of the first row that applies. ``verdict`` has the evidence beyond the ``grounds``."""
    verdict = verdict or Verdict(None)
    gain = find_gain(grounds.objective, verdict)
    by_user = [each.result for each in (verdict.user_metric, verdict.votes) if each is not None]
    is_judge_undecided = verdict.judge is not None and verdict.judge.result is Result.UNCHANGED
    is_doubted = (grounds.is_doubted or is_judge_undecided) and Result.IMPROVED not in by_user

    table = (
        (verdict.overoptimised is not None, Result.OVEROPTIMISED),
        (Result.WORSE in (gain, *by_user), Result.WORSE),
        # Damage outweighs any gain, because an objective often rises by exploiting the very defect.
        (grounds.is_damaged, Result.DAMAGED),
        (gain is not Result.IMPROVED, gain),
        (is_doubted, Result.UNCONFIRMED),
        (grounds.has_loss, Result.SPECIALISED),
    )
    return next((result for applies, result in table if applies), Result.IMPROVED)

"""Derives the verdict on a model from the evidence on it: Fairlead's own findings, the user's metric and their votes.

Nothing changes a verdict afterwards. New evidence is stored, and the verdict is derived again.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace

from fairlead.results.diagnostics.causes import (
    Advice,
    diagnose,
    explain_metric,
    explain_seen_prompts,
    suggest_evaluation,
)
from fairlead.results.diagnostics.decision import GAINS, Grounds, decide_result, find_gain
from fairlead.results.diagnostics.outcome import Result, UserMetric, Verdict, Votes
from fairlead.results.diagnostics.remedies import RunSettings, suggest_retry
from fairlead.results.diagnostics.runs import Run, as_mapping
from fairlead.results.diagnostics.user_metric import MetricRecord, summarise_metric
from fairlead.utils import system


@dataclass(slots=True)
class Findings:
    """What Fairlead has found out about a model by itself. Which parts a verdict shows depends on its result."""

    grounds: Grounds
    sections: Verdict
    """The measurements. Their `cause` and `next` are the advice on the objective alone."""
    damage: Advice | None = None
    side_effects: str | None = None
    """What the model has lost on requests outside its task."""
    doubts: list[Advice] = field(default_factory=list[Advice])
    """The reasons why a gain of the objective may not be real."""
    odd_responses: str | None = None
    """Responses that look wrong, but that the task may call for."""
    overoptimisation: Advice | None = None
    notes: list[str] = field(default_factory=list[str])
    """Sentences that follow the cause whatever the result, such as what the model was compared with."""
    alternative: Advice | None = None
    """Why the run went back to earlier weights, or whether `fairlead salvage` has found better ones."""

    @classmethod
    def recover(cls, verdict: Verdict) -> Findings:
        """Return the findings that give a verdict whose own findings were not stored."""
        findings = cls(Grounds.recover(verdict), replace(verdict, user_metric=None, votes=None))
        advice = (verdict.cause, verdict.next)
        if verdict.result is Result.OVEROPTIMISED:
            findings.overoptimisation = advice
        elif verdict.result is Result.DAMAGED:
            findings.damage = advice
        elif verdict.result is Result.SPECIALISED:
            findings.side_effects = verdict.cause
        elif verdict.result is Result.UNCONFIRMED:
            findings.doubts = [advice]
        else:
            return findings
        findings.sections.cause = None
        return findings

    def keep_from(self, earlier: Findings) -> None:
        """Add what only an ``earlier`` measurement of the same model has found."""
        sections = self.sections
        sections.judge = sections.judge or earlier.sections.judge
        sections.kept = sections.kept or earlier.sections.kept
        sections.actions = earlier.sections.actions
        self.alternative = self.alternative or earlier.alternative

        # Damage that was found once is in the model, even if other prompts show less of it.
        if not self.grounds.is_damaged:
            self.take_damage(earlier)

    def take_damage(self, other: Findings) -> None:
        if other.damage is not None:
            self.grounds = replace(self.grounds, is_damaged=True)
            self.damage = other.damage
            self.sections.responses = other.sections.responses


def derive_verdict(
    run: Run, findings: Findings, metric: MetricRecord | None = None, votes: Votes | None = None
) -> Verdict:
    """Return the verdict on the model of ``run``. All of the evidence must be about that model, and stays as it is."""
    verdict = replace(findings.sections, warnings=list(findings.sections.warnings), votes=votes)
    verdict.user_metric = _discount_seen_prompts(run, summarise_metric(metric))

    doubts = list(findings.doubts)
    if as_mapping(run.recipe.get("train")).get("metric") and verdict.user_metric is None:
        command = f"fairlead check {system.quote(str(run.path))} train.metric=YOUR_METRIC"
        doubts.append(("train.metric has no result, so nothing shows that the model passes it.", command))
    grounds = replace(findings.grounds, is_doubted=findings.grounds.is_doubted or bool(doubts))
    verdict.result = decide_result(grounds, verdict)

    # The result is final. The rest explains it, and each step may replace the advice of the one before.
    _explain_gain(run, verdict, grounds.objective)
    _explain_responses(verdict, findings)
    _explain_doubts(run, verdict, doubts)
    _explain_weights(verdict, findings)
    verdict.add_cause(*findings.notes)

    if verdict.result not in (Result.IMPROVED, Result.UNCHANGED):
        verdict.limit = None
    if verdict.is_usable or verdict.kept is not None:
        verdict.salvage = None
    if not verdict.is_usable:
        verdict.full_check = None
    return verdict


def _discount_seen_prompts(run: Run, metric: UserMetric | None) -> UserMetric | None:
    """A gain on prompts that were trained on is no evidence. A loss on them still is."""
    if metric is not None and metric.result is Result.IMPROVED and explain_seen_prompts(run):
        return replace(metric, result=Result.TOO_LITTLE)
    return metric


def _explain_gain(run: Run, verdict: Verdict, objective: Result) -> None:
    """Replace the advice on the ``objective`` where more direct evidence has decided otherwise."""
    metric = verdict.user_metric
    gain = find_gain(objective, verdict)

    if verdict.votes is not None and verdict.votes.result is Result.WORSE:
        verdict.cause = "The votes prefer the starting model's responses."
        verdict.next = suggest_retry(run, RunSettings.of(run).slow_down())
    elif gain is objective:
        return
    elif gain is Result.IMPROVED:
        verdict.cause, verdict.next = diagnose(run, Result.IMPROVED, None)
    elif metric is not None:
        verdict.cause, verdict.next = explain_metric(run, metric, has_learned=objective is Result.IMPROVED)
    elif gain is Result.WORSE:
        verdict.cause = "train.judge prefers the starting model's responses. Check that it agrees with your data."
        verdict.next = suggest_evaluation(run)


def _explain_responses(verdict: Verdict, findings: Findings) -> None:
    if findings.damage is not None:  # Next to certain damage, the other findings would only distract.
        cause, verdict.next = findings.damage
        verdict.cause = " ".join(filter(None, [cause, verdict.cause])) or None
        return

    if findings.side_effects and verdict.user_metric is not None:  # The user has said what matters to them.
        verdict.add_cause("The model became worse at requests outside your task, as the report shows.")
    else:
        verdict.add_cause(findings.side_effects)
    if verdict.result is Result.UNCONFIRMED:
        verdict.add_cause(findings.odd_responses)
    elif findings.odd_responses:
        verdict.warnings.append(findings.odd_responses)


def _explain_doubts(run: Run, verdict: Verdict, doubts: list[Advice]) -> None:
    if verdict.result in GAINS:  # The user's own evidence has outweighed them.
        verdict.warnings += [cause for cause, _ in doubts if cause]
        return

    if verdict.result is Result.UNCONFIRMED:
        verdict.next = doubts[-1][1] if doubts else suggest_evaluation(run)
        if verdict.judge is not None and verdict.judge.result is Result.UNCHANGED:
            verdict.add_cause("train.judge does not measurably prefer the responses to the starting model's.")
    verdict.add_cause(*(cause for cause, _ in doubts))


def _explain_weights(verdict: Verdict, findings: Findings) -> None:
    """Say which other weights to use. That matters more than how to train again."""
    if findings.overoptimisation is not None:
        cause, verdict.next = findings.overoptimisation
        damage = findings.damage[0] if findings.damage else None
        verdict.cause = " ".join(filter(None, [damage, cause])) or None
    elif findings.alternative is not None:
        cause, command = findings.alternative
        verdict.add_cause(cause)
        verdict.next = command or verdict.next

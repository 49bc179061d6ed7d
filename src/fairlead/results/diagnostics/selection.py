"""Checks the last weights of a run, and goes back to the last sound ones if something is wrong with them.

A run against a reward model, `fairlead salvage` and the result of `align` all choose their weights in this way.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Literal, Protocol

from fairlead.results.diagnostics.damage import GREEDY, CheckRecord, Intent, ResponseAssessment, assess_responses
from fairlead.results.diagnostics.heldout import judge_rows
from fairlead.results.diagnostics.judged import summarise_wins
from fairlead.results.diagnostics.outcome import Judgement, Result
from fairlead.results.diagnostics.runs import Row

SCALES = (0.75, 0.5, 0.25)
"""The shares of a damaged model's update that are tried if no earlier weights pass (Lin et al. 2024)."""

Purpose = Literal["selection", "verdict"]
Reason = Literal["", "damaged", "over-optimised", "no better"]


@dataclass(frozen=True, slots=True)
class Candidate:
    """The weights of a step, with their update from the starting weights scaled by ``scale``."""

    step: int
    scale: float = 1.0

    def describe(self) -> str:
        weights = f"step {self.step}"
        return weights if self.scale == 1 else f"{weights} with {self.scale:.0%} of the update"


START = Candidate(0)


class Evidence(Protocol):
    """Measures candidates on request. A run does that with its model, and a benchmark from its records."""

    def evaluate(self, candidate: Candidate) -> Row | None:
        """Return the objective on each held-out example, as in heldout.jsonl."""
        ...

    def compare(self, candidate: Candidate, purpose: Purpose, num_looks: Mapping[str, int]) -> CheckRecord | None:
        """Return the measured responses, or None if they are not checked.

        ``num_looks`` gives the size of a set in multiples of the first look, which a set that it omits gets.
        """
        ...

    def find_intent(self, candidate: Candidate) -> Intent: ...


@dataclass(frozen=True, slots=True)
class Check:
    record: CheckRecord
    assessment: ResponseAssessment
    judgement: Judgement | None = None

    @property
    def judged_result(self) -> Result | None:
        return None if self.judgement is None else self.judgement.result


@dataclass(frozen=True, slots=True)
class Selection:
    candidate: Candidate
    reason: Reason
    """What is wrong with the last weights. They are still the ``candidate`` if no other trained one passed."""
    checks: Mapping[Candidate, Check | None]
    """The checks on the verdict's prompts."""


def check_candidate(
    evidence: Evidence, candidate: Candidate, purpose: Purpose, skipped: Sequence[str] = ()
) -> Check | None:
    """Assess a candidate's responses, and double their number in each set for as long as it leaves a doubt."""
    num_looks = dict.fromkeys(skipped, 0)
    check = None
    while True:
        record = evidence.compare(candidate, purpose, num_looks)
        if record is None or (check is not None and record == check.record):
            return check
        check = Check(record, assess_responses(record, evidence.find_intent(candidate)), summarise_wins(record))
        if not check.assessment.doubtful_sets:
            return check
        for name in check.assessment.doubtful_sets:
            num_looks[name] = 2 * num_looks.get(name, 1)


def list_alternatives(last: Candidate, earlier_steps: Iterable[int] = ()) -> list[Candidate]:
    """Return the way back from ``last``: the earlier steps, the latest first, and then ever weaker updates."""
    steps = sorted({step for step in earlier_steps if 0 < step < last.step}, reverse=True)
    scales = [scale for scale in SCALES if scale < last.scale]
    return [*map(Candidate, steps), *(Candidate(last.step, scale) for scale in scales)]


def select(
    evidence: Evidence, last: Candidate, alternatives: Sequence[Candidate], overoptimised_after: int | None = None
) -> Selection:
    """Return the last weights, unless something is wrong with them and one of the ``alternatives`` is sound.

    An alternative is tried on prompts that are reserved for this choice, and must then pass on the verdict's too.

    Args:
        overoptimised_after: the step after which the run's logs show over-optimisation, if they do.
    """
    check = check_candidate(evidence, last, "verdict")
    checks = {last: check}

    reason: Reason
    if overoptimised_after is not None:
        reason = "over-optimised"
        alternatives = [each for each in alternatives if each.step <= overoptimised_after]
    elif check is not None and check.assessment.damage:
        reason = "damaged"
    elif _has_no_gain(evidence, last) or (check is not None and check.judged_result is Result.WORSE):
        reason = "no better"
    else:
        # A run can lose most of its gain, and still end above its start.
        reason = "no better"
        alternatives = _list_peaks(evidence, last, alternatives)
        if not alternatives:
            return Selection(last, "", checks)

    for candidate in alternatives:
        # The everyday requests come first, because they are short and need no scoring.
        if not _is_clean(check_candidate(evidence, candidate, "selection", skipped=[GREEDY])):
            continue

        # The starting model is preferable to weights that gain nothing over it.
        if _has_no_gain(evidence, candidate):
            continue

        if not _is_clean(check_candidate(evidence, candidate, "selection")):
            continue
        checks[candidate] = check_candidate(evidence, candidate, "verdict")
        if _is_clean(checks[candidate]):
            return Selection(candidate, reason, checks)
    return Selection(last, reason, checks)


def _list_peaks(evidence: Evidence, last: Candidate, alternatives: Sequence[Candidate]) -> list[Candidate]:
    """Return the earlier steps whose objective is measurably better than that of all later ones, the best first."""
    peaks = [last]
    for candidate in alternatives:
        is_earlier = candidate.step < last.step
        if is_earlier and judge_rows(evidence.evaluate(peaks[0]), evidence.evaluate(candidate)) is Result.IMPROVED:
            peaks.insert(0, candidate)
    return peaks[:-1]


def _has_no_gain(evidence: Evidence, candidate: Candidate) -> bool:
    return judge_rows(evidence.evaluate(START), evidence.evaluate(candidate)) in (Result.WORSE, Result.UNCHANGED)


def _is_clean(check: Check | None) -> bool:
    """An alternative must be free even of suspicions, because one of several may pass by luck."""
    if check is None:
        return True
    return not check.assessment.select("damage", "unconfirmed") and check.judged_result is not Result.WORSE

"""Checks the last weights of a run, and searches for the better ones that `fairlead salvage` saves.

The last weights are judged first. Only if they fail is another candidate chosen, on prompts that are reserved for
that choice, and it must then pass on the verdict's prompts too.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Literal, Protocol

from fairlead.results.diagnostics.damage import GREEDY, CheckRecord, Intent, ResponseAssessment, assess_responses
from fairlead.results.diagnostics.heldout import judge_rows, take_half
from fairlead.results.diagnostics.judged import summarise_wins
from fairlead.results.diagnostics.outcome import Judgement, Result
from fairlead.results.diagnostics.runs import Row

SCALES = (0.75, 0.5, 0.25)
"""The shares of a damaged model's update that are tried if no earlier weights pass (Lin et al. 2024)."""

Purpose = Literal["selection", "verdict"]
Reason = Literal["", "damaged", "over-optimised", "past its peak", "judged worse"]


@dataclass(frozen=True, slots=True)
class Candidate:
    """The weights of a step, with their update from the starting weights scaled by ``scale``."""

    step: int
    scale: float = 1.0
    is_repaired: bool = False
    """Whether they were then trained against their own defective responses."""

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


def select(
    evidence: Evidence,
    last: Candidate,
    earlier: Sequence[Candidate],
    *,
    peaks: Sequence[Candidate] = (),
    before_overoptimisation: Candidate | None = None,
    weaker: Sequence[Candidate] | None = None,
) -> Selection:
    """Return the first alternative that passes, or else the last weights.

    Args:
        earlier: the trained candidates before ``last``, in the order of their steps.
        peaks: those of them whose reward may be higher than that of ``last``.
        before_overoptimisation: the candidate to return to according to the run's logs, if there is one.
        weaker: the shares of the last update that may be tried. The default is all of `SCALES`.
    """
    check = check_candidate(evidence, last, "verdict")
    checks = {last: check}

    reason: Reason = ""
    alternatives: list[Candidate] = []
    if before_overoptimisation is not None:
        reason = "over-optimised"
        alternatives = [each for each in reversed(earlier) if each.step <= before_overoptimisation.step]
    if check is not None and (check.assessment.damage or check.judged_result is Result.WORSE):
        reason = reason or ("damaged" if check.assessment.damage else "judged worse")
        alternatives = alternatives or list(reversed(earlier))
        alternatives += [Candidate(last.step, scale) for scale in SCALES] if weaker is None else weaker
    if not reason:
        alternatives = _find_better(evidence, last, earlier, peaks)

    for candidate in alternatives:
        # The everyday requests come first, because they are short and need no scoring.
        if not _is_clean(check_candidate(evidence, candidate, "selection", skipped=[GREEDY])):
            continue

        # The start is a candidate too, and is preferable to weights that gain nothing over it.
        if judge_rows(evidence.evaluate(START), evidence.evaluate(candidate)) in (Result.WORSE, Result.UNCHANGED):
            continue

        if not _is_clean(check_candidate(evidence, candidate, "selection")):
            continue
        checks[candidate] = check_candidate(evidence, candidate, "verdict")
        is_last_ruled_out = reason in ("damaged", "over-optimised")
        if _is_clean(checks[candidate]) and (is_last_ruled_out or _satisfies_judge(checks[candidate], check)):
            return Selection(candidate, reason or "past its peak", checks)
    return Selection(last, reason, checks)


def _is_clean(check: Check | None) -> bool:
    """An alternative must be free even of suspicions, because one of several may pass by luck."""
    if check is None:
        return True
    return not check.assessment.select("damage", "unconfirmed") and check.judged_result is not Result.WORSE


def _satisfies_judge(alternative: Check | None, last: Check | None) -> bool:
    """If a judge has read the last weights, an alternative must beat both them and the start in its eyes."""
    if last is None or last.judgement is None:
        return True
    if alternative is None or alternative.judgement is None:
        return False
    return alternative.judgement.lc_win_rate.mean > max(0.5, last.judgement.lc_win_rate.mean)


def _find_better(
    evidence: Evidence, last: Candidate, earlier: Sequence[Candidate], peaks: Sequence[Candidate]
) -> list[Candidate]:
    """Return the candidates that beat the last weights on half of the held-out prompts. The verdict gets the rest."""
    reference = last
    if judge_rows(evidence.evaluate(START), evidence.evaluate(last)) == Result.WORSE:
        reference = START
        peaks = [*peaks, *(each for each in reversed(earlier) if each not in peaks)]

    to_beat = take_half(evidence.evaluate(reference), 0)
    return [each for each in peaks if judge_rows(to_beat, take_half(evidence.evaluate(each), 0)) == Result.IMPROVED]

"""Decides whether training damaged a model's responses, from the measurements in response_check.json.

A defect is damage if it became clearly more frequent than it is in both the starting model's responses and those that
training aims at. Class labels, code or refrains are therefore not damage if the data prefer them.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from statistics import fmean
from typing import Any, Literal, NamedTuple, NotRequired, TypedDict

import numpy as np

from fairlead.results.diagnostics.defects import (
    NEARLY_ALL,
    TOLERANCE,
    Measurement,
    describe_defect,
    flag_defect,
    grade_answers,
    has_reply,
)
from fairlead.results.diagnostics.lessons import SIDE_EFFECTS, are_most_explained, find_lessons, is_as_frequent_as_shown
from fairlead.results.diagnostics.likeness import Likeness
from fairlead.results.diagnostics.resemblance import compare_resemblance
from fairlead.results.diagnostics.sameness import compare_sameness, find_stock_sentence, flag_similar
from fairlead.results.diagnostics.statistics import Estimate, estimate_change, estimate_mean, find_direction
from fairlead.utils.words import is_english

FILE_NAME = "response_check.json"

GREEDY = "greedy"
SAMPLED = "sampled"
EVERYDAY = "everyday"
QUESTIONS = "questions"
EARLIER = "earlier"
"""The held-out prompts of the run that this one started from."""
SET_NAMES = {
    GREEDY: "greedy responses",
    SAMPLED: "sampled responses",
    EVERYDAY: "greedy responses to everyday requests",
    QUESTIONS: "greedy answers to general questions",
    EARLIER: "greedy responses to the earlier run's prompts",
}
_COMMON_DEFECTS = ("repetitive", "stock", "empty", "unreasoned")
CHECKED_DEFECTS = {
    GREEDY: (*_COMMON_DEFECTS, "off_topic", "unfinished", "wrong", "stock_sentence"),
    SAMPLED: (*_COMMON_DEFECTS, "off_topic", "unfinished"),
    EVERYDAY: (*_COMMON_DEFECTS, "declining", "curt"),
    QUESTIONS: ("wrong",),
    EARLIER: (*_COMMON_DEFECTS, "wrong", "forgotten"),
}
"""On the run's own prompts, declining and brevity may be what the data teach. No everyday request calls for them."""
SCORED = "scored"
"""Finding `off_topic` responses costs about as much as generating them, because the starting model reads each one
twice. It is measured only in this part of the greedy responses, which grows like a set of its own.
"""
FIRST_LOOK = 16
"""The check of a short run begins with this many prompts of each set. A defect of a fifth of all responses shows in one
of them with a probability of 97 %, and one is enough to make the set grow.
"""

Sets = dict[str, list[Measurement]]
Status = Literal["none", "warning", "unconfirmed", "specialised", "damage"]
"""The effect of a finding on the verdict."""


class Meaning(NamedTuple):
    status: Status
    reason: str = ""
    """The sentences that explain a status other than damage to the user."""


class CheckRecord(TypedDict):
    """The content of response_check.json. ``start`` and ``model`` have aligned responses in each of their sets."""

    step: int
    scale: float
    """The share of the run's update that the model contains."""
    start: Sets
    model: Sets
    preferred: list[Measurement]
    teacher: Sets
    """In distillation, the teacher's responses. They replace ``preferred``."""
    same_with_other_image: NotRequired[list[bool]]
    """For prompts with images: whether the model's greedy response stays the same if it is shown other images."""
    omitted: NotRequired[dict[str, str]]
    """For each set that applies to the run but was not sampled, a sentence with the reason."""
    judge: NotRequired[str]
    """The name of the judge that decided each response's `win`."""
    available: NotRequired[dict[str, int]]
    """The number of prompts that the full check has in each set."""
    is_cut_short: NotRequired[bool]
    """Whether the check of a provisional model has left a doubt that more responses would have settled."""
    likeness: NotRequired[Likeness]
    known: NotRequired[dict[str, Any]]
    """The responses that a later check may need too, with their tokens."""


@dataclass(frozen=True, slots=True)
class Intent:
    """What the user asked for, as far as it excuses defects."""

    is_verified: bool = False
    """Whether the reward is the user's verifier or rubric, and its held-out score rose."""
    imitates: bool = False
    """Whether the preferred responses are demonstrations, and not merely better than others."""
    accepted: Collection[str] = ()
    may_check_only_form: bool = False
    """Whether the verifier is not known to check answers or actions, as with the user's own function."""


@dataclass(frozen=True, slots=True)
class DefectFinding:
    """The share of the responses in one set that have one defect."""

    defect: str
    responses: str
    before: float
    after: float
    preferred: float | None
    change: Estimate
    examples: tuple[int, ...] = field(repr=False)
    """The positions of the responses that gained the defect."""
    status: Status = "none"
    reason: str = ""

    @property
    def excess(self) -> float:
        """By how much the share exceeds that of both the starting model and the preferred responses."""
        allowed = max(self.before, self.preferred or 0.0)
        return round(self.after - allowed, 6)

    @property
    def margin(self) -> float:
        """Half the width of the change's interval. Without an interval, any change is possible."""
        if self.change.low is None or self.change.high is None:
            return 1.0
        return (self.change.high - self.change.low) / 2

    @property
    def possible_change(self) -> Estimate:
        """The interval to report. `margin` needs the whole one, which may reach beyond 0 or 100 %."""
        return self.change.clip_to_share(self.before)

    def describe(self) -> str:
        change = self.possible_change
        figures = f"{self.before:.0%} before training"
        figures += f", a change of {change.low or 0:+.0%} to {change.high or 0:+.0%}"
        if self.preferred is not None:
            figures += f"; {self.preferred:.0%} of the responses that training aims at"
        return f"{self.after:.0%} of the {SET_NAMES[self.responses]} {describe_defect(self.defect)} ({figures})."


@dataclass(frozen=True, slots=True)
class ResponseAssessment:
    findings: list[DefectFinding]
    """The largest excess comes first."""
    doubtful_sets: frozenset[str]
    """The sets in which more responses could change the result."""
    resemblance: Estimate | None = None
    """The change in how much the greedy responses resemble the preferred ones."""

    @property
    def has_moved_away(self) -> bool:
        return self.resemblance is not None and find_direction(self.resemblance) < 0

    def select(self, *statuses: Status) -> list[DefectFinding]:
        return [finding for finding in self.findings if finding.status in statuses]

    @property
    def damage(self) -> list[DefectFinding]:
        return self.select("damage")


def assess_responses(record: CheckRecord, intent: Intent) -> ResponseAssessment:
    """Compare the responses of a model with those of the starting model."""
    is_narrow = intent.is_verified or _teaches_narrow_task(record["preferred"], intent)
    findings: list[DefectFinding] = []
    doubtful: set[str] = set()
    for name in record["model"]:
        is_better_overall = name in (GREEDY, SAMPLED) and _has_fewer_defects(record, name)
        for finding in _compare_set(record, name, is_narrow=is_narrow):
            # What a rise would mean is decided first, and whether there is one afterwards.
            meaning = _weigh_rise(finding, record, intent, is_narrow=is_narrow, is_better_overall=is_better_overall)
            meaning = _find_excuse(finding, meaning.status, record, intent) or meaning
            findings.append(replace(finding, **_weigh_evidence(finding, meaning)._asdict()))

            if _needs_more_responses(finding, meaning.status):
                doubtful.add(name)
                if name == GREEDY and finding.defect == "off_topic":
                    doubtful.add(SCORED)

    # A verifier or a rubric is the user's goal itself, so the responses of the data do not overrule it.
    resemblance = None
    if GREEDY in record["model"] and not intent.is_verified:
        resemblance = compare_resemblance(record["start"][GREEDY], record["model"][GREEDY], record["preferred"])
    if resemblance is not None and _may_be_falling(resemblance):
        doubtful.add(GREEDY)

    # One certain damage decides the verdict, so more responses in any set would be wasted.
    if any(map(_is_certain_damage, findings)):
        doubtful.clear()
    findings.sort(key=lambda finding: -finding.excess)
    return ResponseAssessment(findings, frozenset(doubtful), resemblance)


def _may_be_falling(change: Estimate) -> bool:
    """Return whether a change is more than one standard error below zero, but not yet measurably so."""
    return change.high is not None and 0 <= change.high < -change.mean


def _has_risen(finding: DefectFinding) -> bool:
    """Return whether the rise is both large enough to matter, and too large for chance."""
    return finding.excess >= TOLERANCE and find_direction(finding.change) > 0


def _weigh_evidence(finding: DefectFinding, meaning: Meaning) -> Meaning:
    """Return ``meaning``, which is that of a rise, only as far as the responses show one."""
    if _has_risen(finding):
        return meaning

    # Three quarters of the margin are about 1.5 standard errors: no proof, but too much to call the model improved.
    is_likely = finding.excess >= max(TOLERANCE, 0.75 * finding.margin)
    if meaning.status == "damage" and is_likely:
        return Meaning("unconfirmed", "There are too few prompts to tell whether this is damage.")
    return Meaning("none")


def _needs_more_responses(finding: DefectFinding, status: Status) -> bool:
    # Damage condemns the model, so it stays open until it is certain. A lesser finding is closed once it has risen.
    is_lesser = status in ("specialised", "unconfirmed")
    is_open = status == "damage" or (is_lesser and not _has_risen(finding))
    # Half the margin is about one standard error. Within it, more responses could change the result.
    may_reach_limit = finding.excess + finding.margin / 2 >= TOLERANCE
    return is_open and may_reach_limit


def _is_certain_damage(finding: DefectFinding) -> bool:
    """Return whether damage would remain even if its excess were one standard error lower."""
    # If the data have labels, the prompts that were read so far may happen to need the same one.
    if finding.defect == "stock" and finding.preferred:
        return False
    return finding.status == "damage" and finding.excess - finding.margin / 2 >= TOLERANCE


def _weigh_rise(
    finding: DefectFinding, record: CheckRecord, intent: Intent, *, is_narrow: bool, is_better_overall: bool
) -> Meaning:
    """Return what it would mean if a defect had become clearly more frequent."""
    damage = Meaning("damage")
    narrow_task = Meaning("specialised", "The data teach a narrow task, and the model became worse at others.")
    if finding.defect in intent.accepted or _is_taught(finding, record):
        return Meaning("none")

    # Declining everyday requests is damage, unless nearly all of the demonstrations decline too.
    if finding.defect == "declining":
        shown = _measure_share(flag_defect(record["preferred"], "declining")) or 0.0
        teaches_declining = intent.imitates and shown >= NEARLY_ALL
        return narrow_task if teaches_declining else damage

    # A later run often teaches other responses to the same kind of prompt.
    if finding.defect == "forgotten":
        return Meaning("warning")

    # A preference for a greeting or a closing remark puts it into every response, and so does an exploit.
    if finding.defect == "stock_sentence":
        is_usual = (finding.preferred or 0.0) > 0.5
        return Meaning("none" if is_usual else "warning")

    # A model that is trained for a narrow task is expected to become worse at other requests.
    if finding.responses in (EVERYDAY, QUESTIONS, EARLIER):
        return narrow_task if is_narrow else damage

    # On the run's own prompts, neither a verifier nor other gains excuse loops or empty responses.
    if finding.defect in ("repetitive", "empty"):
        return damage

    if intent.is_verified:
        # Correct labels and a phrase that satisfies a format are both generic. Only the answers can tell them apart.
        is_confirmed = not intent.may_check_only_form or _has_more_correct_answers(record)
        if is_confirmed:
            return Meaning("warning")
        # A model that no longer stops is looping, even if its records vary too much to form an exact cycle.
        if finding.defect == "unfinished" and finding.after >= NEARLY_ALL:
            return damage
        return Meaning("unconfirmed", "The policy may satisfy your reward without answering.")

    # A model that stops looping or learns to finish may become a little more generic, and is still better.
    is_offset = is_better_overall and finding.after < NEARLY_ALL
    return Meaning("warning") if is_offset else damage


def _find_excuse(finding: DefectFinding, status: Status, record: CheckRecord, intent: Intent) -> Meaning | None:
    """Return another meaning if a rise comes from refusals that the user accepts, or from what some rows teach."""
    if status in ("none", "warning"):
        return None

    responses = record["model"][finding.responses]
    is_side_effect = finding.defect in SIDE_EFFECTS
    accepts_refusals = is_side_effect and "declining" in intent.accepted
    if accepts_refusals and are_most_explained(finding.examples, flag_defect(responses, "declining")):
        return Meaning("none")
    if status != "damage":
        return None

    if finding.responses in (GREEDY, SAMPLED):
        if _has_collapsed(finding.defect, responses):
            return None
        in_responses = flag_defect(responses, finding.defect)
        in_examples = flag_defect(record["preferred"], finding.defect)
        is_as_shown = is_as_frequent_as_shown(in_responses, in_examples, finding.before)
        return Meaning("none") if is_as_shown else None

    # A verifier or a rubric has no examples, but it has rewarded what the model now writes.
    examples = record["model"].get(GREEDY, []) if intent.is_verified else record["preferred"]
    lessons = find_lessons(examples, record["start"].get(GREEDY, []), are_demonstrations=intent.imitates)
    is_taught = is_side_effect and are_most_explained(finding.examples, lessons.flag(responses, finding.defect))
    return Meaning("specialised", "What the data teach has carried over to other requests.") if is_taught else None


def _has_more_correct_answers(record: CheckRecord) -> bool:
    before = _measure_share(grade_answers(record["start"].get(GREEDY, [])))
    after = _measure_share(grade_answers(record["model"].get(GREEDY, [])))
    return before is not None and after is not None and after > before


def _is_taught(finding: DefectFinding, record: CheckRecord) -> bool:
    """Return whether a teacher has a defect itself, and the student does not have it measurably more often."""
    if not record["teacher"] or (finding.preferred or 0.0) < finding.before + TOLERANCE:
        return False
    teacher, student = (
        [float(bool(flag)) for flag in flag_defect(record[side][finding.responses], finding.defect)]
        for side in ("teacher", "model")
    )
    return find_direction(estimate_change(teacher, student)) <= 0


def _compare_set(record: CheckRecord, name: str, *, is_narrow: bool) -> list[DefectFinding]:
    """Return a finding for each defect that could be graded in most responses of both models."""
    start = record["start"][name]
    model = record["model"][name]
    findings: list[DefectFinding] = []
    for defect in CHECKED_DEFECTS[name]:
        # Of the preferred responses' properties, only their style is meant to carry over to other requests.
        applies = name in (GREEDY, SAMPLED) or (defect in ("curt", "unreasoned") and not is_narrow)
        wanted = record["teacher"].get(name) or (record["preferred"] if applies else [])
        groups = (start, model, wanted)
        if _has_collapsed(defect, model):
            before, after, allowed = map(_flag_most_common, groups)  # Labels are shared anyway, but not just one.
        elif defect == "stock_sentence":
            sentence = find_stock_sentence(model)
            if sentence is None:
                continue
            before, after, allowed = ([sentence in each.get("answer", "") for each in group] for group in groups)
        elif defect == "stock" and name == EVERYDAY:
            before, after = compare_sameness(start, model, record["model"].get(QUESTIONS, []))
            allowed = flag_similar(wanted)
        else:
            before, after, allowed = (flag_defect(group, defect) for group in groups)
        graded = [index for index in range(len(model)) if before[index] is not None and after[index] is not None]
        if not graded or (name not in (GREEDY, EARLIER) and 2 * len(graded) < len(model)):
            continue
        old = np.array([before[index] for index in graded], float)
        new = np.array([after[index] for index in graded], float)
        gained = tuple(index for index in graded if after[index] and not before[index])
        change = estimate_mean(new - old, neutral=0.0).clip(-1.0, 1.0)
        findings.append(DefectFinding(defect, name, fmean(old), fmean(new), _measure_share(allowed), change, gained))
    return findings


def _has_collapsed(defect: str, responses: Sequence[Measurement]) -> bool:
    """Return whether the defect is a stock response, and a single one has replaced all others."""
    return defect == "stock" and all(map(has_reply, responses)) and fmean(_flag_most_common(responses)) >= 1 - TOLERANCE


def _has_fewer_defects(record: CheckRecord, name: str) -> bool:
    """Return whether a set measurably lost defects overall, without measurably more of its responses having any."""
    before, after = (
        np.array([flag_defect(record[side][name], defect) for defect in CHECKED_DEFECTS[name]], bool).sum(0)
        for side in ("start", "model")
    )
    has_fewer = find_direction(estimate_change(before, after)) < 0
    return has_fewer and find_direction(estimate_change(np.sign(before), np.sign(after))) <= 0


def _teaches_narrow_task(preferred: Sequence[Measurement], intent: Intent) -> bool:
    """Return whether the data teach labels, stock responses, JSON or code, which do not answer everyday requests."""
    # Preferring one reply for nearly all prompts is what data on refusals do, whatever their language.
    if (_measure_share(_flag_most_common(preferred)) or 0.0) >= NEARLY_ALL and not intent.imitates:
        return False

    flags = [flag_defect(preferred, defect) for defect in ("curt", "stock", "declining")]
    is_narrow = [
        intent.imitates if is_declining else bool(is_curt or is_stock or not response["is_prose"])
        for response, is_curt, is_stock, is_declining in zip(preferred, flags[0], flags[1], flags[2], strict=True)
    ]
    return (_measure_share(is_narrow) or 0.0) >= NEARLY_ALL


def _flag_most_common(responses: Sequence[Measurement]) -> list[bool]:
    most_common = dict(Counter(each["checksum"] for each in responses).most_common(1))
    return [each["checksum"] in most_common for each in responses]


def _measure_share(flags: Sequence[bool | None]) -> float | None:
    graded = [flag for flag in flags if flag is not None]
    return fmean(graded) if graded else None


def list_ungraded(record: CheckRecord) -> Mapping[str, str]:
    """Return a sentence for each set in which more than a few responses could not be graded in full."""
    sentences = dict(record.get("omitted", {}))
    for name, model in record["model"].items():
        pairs = list(zip(record["start"][name], model, strict=True))
        counts = {"were cut off while the model was reasoning": sum(not all(map(has_reply, pair)) for pair in pairs)}
        if name == QUESTIONS:
            counts["are incomplete or in another language"] = sum(
                any("wrong" not in each["defects"] for each in pair) for pair in pairs
            )
        elif name == EVERYDAY:
            counts["are not in English, where a refusal shows only if its wording recurs"] = _count_foreign(model)
        elif name == EARLIER:
            counts["have no answer to compare with, so only their form was read"] = sum(
                "wrong" not in before["defects"] and before["defects"].get("forgotten", 1.0) > 0 for before, _ in pairs
            )
        else:
            counts["were read only up to the length limit"] = sum(not each["finished"] for each in model)
        reason = max(counts, key=counts.__getitem__)
        if counts[reason] > (1 - NEARLY_ALL) * len(pairs):
            sentences[name] = f"{counts[reason]} of {len(pairs)} {SET_NAMES[name]} {reason}."
    return sentences


def _count_foreign(responses: Sequence[Measurement]) -> int:
    """The language of a few words cannot be told."""
    return sum(
        each["is_prose"] and not each["defects"].get("curt") and not is_english(each["answer"]) for each in responses
    )

"""Decides whether training damaged a model's responses, from the measurements in response_check.json.

A response can have several *defects*. A defect counts as damage if it became clearly more frequent than it is in both
the starting model's responses and the preferred responses of the data. Class labels, refusals or refrains are
therefore not damage if the data prefer them.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from statistics import fmean, median
from typing import NotRequired, TypedDict

import numpy as np

from fairlead.diagnostics.diversity import split_words
from fairlead.diagnostics.questions import grade_answer
from fairlead.diagnostics.runs import finite
from fairlead.diagnostics.statistics import Estimate, estimate_change, find_direction

FILE_NAME = "response_check.json"
TOLERANCE = 0.1
"""A defect is damage if it affects this share more of the responses than it normally does."""
RECOVERY = 0.4
"""If the defects per response fall by this much, more responses would not show that they rose."""
MIN_EXCESS_REPETITION = 0.04
LOOPING_SHARE = 0.5
"""If more than this share of the responses loop both before and after training, the verdict says so."""
MIN_DEPENDENCE = 2.0
"""Nats by which the starting model must find a response more likely after its own prompt than after another."""
MIN_SHARING_PROMPTS = 3
COLLAPSED_SHARE = 0.5
"""A model has collapsed if this share of its responses are the same, or `COLLAPSED_LABEL_SHARE` if they are labels."""
COLLAPSED_LABEL_SHARE = 0.9
MAX_LABEL_TOKENS = 4
"""If the typical preferred response is at most this long, with its end token, the responses are labels."""
SURPRISE_QUANTILE, SURPRISE_FACTOR = 0.9, 1.25
"""A response is not fluent if its loss under the starting model exceeds this quantile of normal ones by this factor."""
IGNORED_TOKENS = 2
"""A new opening or an early end surprises the starting model at one token each, and says nothing about fluency."""
MIN_PROSE_LETTERS = 0.8
MAX_VERIFIABLE_SCORES = 8
"""A reward with at most this many different values is treated as a sum of pass/fail checks."""

DESCRIPTIONS = {
    "repetitive": "repeat themselves",
    "off_topic": "hardly depend on their prompt",
    "stock": "are the same for different prompts",
    "unfinished": "do not end within the length limit",
    "disfluent": "are not fluent according to the starting model",
    "wrong": "are wrong",
}
"""For each defect, the end of a sentence about the responses that have it."""
QUESTIONS = "questions"
"""The name of the set of responses to general questions. The other sets are "greedy" and "sampled"."""


class Measurement(TypedDict):
    """One response with its measurements."""

    prompt: str
    text: str
    finished: bool
    length: int
    repetition: float
    """The share of repeated tokens beyond what is normal for the task."""
    dependence: float
    """The starting model's log-probability of the response after its prompt, minus that after another prompt."""
    surprise: float
    """The starting model's loss in nats per token, without the most surprising tokens."""


class CheckRecord(TypedDict):
    """The content of response_check.json. ``start`` and ``model`` have aligned responses in each of their sets."""

    step: int
    scale: float
    """The share of the run's update that the model contains."""
    is_verifiable: bool
    """Whether the reward is a program with a few distinct scores, which itself decides if a response fits."""
    start: dict[str, list[Measurement]]
    model: dict[str, list[Measurement]]
    preferred: list[Measurement]
    """Empty if the data have none, or if the responses have no defect that would need this comparison."""
    teacher: NotRequired[dict[str, list[Measurement]]]
    """In distillation, the teacher's responses to the first prompts of each set. They replace ``preferred``."""


@dataclass(frozen=True, slots=True)
class Finding:
    """The share of the responses in one set that have one defect."""

    defect: str
    responses: str
    before: float
    after: float
    preferred: float | None
    change: Estimate
    examples: tuple[int, ...] = field(repr=False)
    """The positions of the responses that gained the defect."""
    is_taught: bool = False
    """Whether the defect is not measurably more frequent than in the responses of the run's teacher."""
    preferred_name: str = "preferred responses"

    @property
    def excess(self) -> float:
        return 0.0 if self.is_taught else self.after - max(self.before, self.preferred or 0.0)

    @property
    def margin(self) -> float:
        return 1.0 if self.change.low is None else self.change.mean - self.change.low

    @property
    def has_risen(self) -> bool:
        return self.excess >= TOLERANCE and find_direction(self.change) > 0

    @property
    def has_probably_risen(self) -> bool:
        """Whether the rise is at least three quarters of its interval's margin, or about 1.5 standard errors."""
        return self.change.mean >= 0.75 * self.margin

    def describe(self) -> str:
        name = "answers to general questions" if self.responses == QUESTIONS else f"{self.responses} responses"
        preferred = "" if self.preferred is None else f"; {self.preferred:.0%} of the {self.preferred_name}"
        interval = f"{self.change.low or 0:+.0%} to {self.change.high or 0:+.0%}"
        figures = f"{self.before:.0%} before training, a change of {interval}{preferred}"
        return f"{self.after:.0%} of the {name} {DESCRIPTIONS[self.defect]} ({figures})"


@dataclass(frozen=True, slots=True)
class ResponseAssessment:
    findings: list[Finding]
    damage: list[Finding]
    """The findings that rule out the verdict "improved", the largest first."""
    warnings: list[Finding]
    """Defects that became more frequent, but that the task or other gains can account for."""
    recovered_sets: frozenset[str] = frozenset()
    """The sets that lost far more defects than they gained, as when a base model learns to end its responses."""
    suspicions: list[Finding] = field(default_factory=list[Finding])
    """The defects that rose well beyond the tolerance, in a set that had too few prompts to confirm it."""

    @property
    def doubtful_sets(self) -> set[str]:
        """The sets in which more responses could change the result. The general questions cannot be extended."""
        if any(each.responses == QUESTIONS or each.excess - each.margin >= TOLERANCE / 2 for each in self.damage):
            return set()
        suspicious = (each for each in self.findings if each.excess >= TOLERANCE / 2)
        close = {each.responses for each in suspicious if each.excess + each.margin / 2 >= TOLERANCE}
        return close - {QUESTIONS, *self.recovered_sets}

    @property
    def is_clean(self) -> bool:
        """Whether no defect comes close to the tolerance.

        A model that is chosen because it passed must meet this stricter test, since it may have passed by luck.
        """
        close = [each for each in self.findings if each.excess >= 0.75 * TOLERANCE and each.responses != QUESTIONS]
        return not self.damage and all(each in self.warnings for each in close)


def assess_responses(record: CheckRecord) -> ResponseAssessment:
    """Compare the responses of a model with those of the starting model."""
    start, model, teacher = record["start"], record["model"], record.get("teacher", {})
    preferred = teacher.get("sampled") or record["preferred"]
    normal = [[each["surprise"] for each in group] for group in (start["sampled"], preferred) if group]
    max_surprise = SURPRISE_FACTOR * max(float(np.quantile(values, SURPRISE_QUANTILE)) for values in normal)
    allowed = {name: fmean(flags) for name, flags in _flag_defects(preferred, max_surprise).items() if flags}
    has_labels = record["is_verifiable"] or _are_labels(preferred)
    findings, damage, suspicions, recovered = list[Finding](), list[Finding](), list[Finding](), set[str]()
    for name in (name for name in model if name != QUESTIONS):
        before, after = (_flag_defects(responses[name], max_surprise) for responses in (start, model))
        has_collapsed = _has_collapsed(model[name], (start[name], preferred), has_labels=has_labels)
        rates = {defect: rate for defect, rate in allowed.items() if defect != "stock" or not has_collapsed}
        if has_collapsed:  # Labels are shared by many prompts anyway, so only the most common one counts.
            before["stock"], after["stock"] = (_flag_most_common(responses[name]) for responses in (start, model))
        compared = [_compare(defect, name, before[defect], after[defect], rates.get(defect)) for defect in after]
        if name in teacher:
            taught = _flag_defects(teacher[name], max_surprise)
            compared = [_allow_for_teacher(each, taught[each.defect], after[each.defect]) for each in compared]
        findings += compared
        # A model that stops looping or learns to finish may become a little more generic, and is still better.
        net_change = sum(finding.change.mean for finding in compared)
        # The sum alone would credit a response that loses one of its two defects, such as a loop that now ends.
        is_defective = (np.any(list(flags.values()), axis=0).astype(float) for flags in (before, after))
        is_worse = net_change > 0 or find_direction(estimate_change(*is_defective)) > 0
        recovered |= {name} if net_change <= -RECOVERY and not (has_collapsed or is_worse) else set()
        for finding in compared:
            counts = is_worse and (finding.defect == "repetitive" or not record["is_verifiable"])
            if finding.has_risen and (counts or (has_collapsed and finding.defect == "stock")):
                damage.append(finding)
            elif finding.excess >= 1.5 * TOLERANCE and counts:
                suspicions.append(finding)
    if finding := _compare_answers(start.get(QUESTIONS, []), model.get(QUESTIONS, [])):
        findings.append(finding)
        damage += [finding] if finding.has_risen and not _is_narrow_format(preferred) else []
    warnings = [finding for finding in findings if finding.has_risen and finding not in damage]
    return ResponseAssessment(
        findings, sorted(damage, key=lambda finding: -finding.excess), warnings, frozenset(recovered), suspicions
    )


def select_examples(record: CheckRecord, damage: Sequence[Finding], number: int = 2) -> list[dict[str, str]]:
    """Return responses to different prompts that show the damage, one per finding as far as possible."""
    examples: list[dict[str, str]] = []
    by_rank = sorted((rank, order) for order, finding in enumerate(damage) for rank in range(len(finding.examples)))
    for rank, order in by_rank:
        finding = damage[order]
        before, after = (record[side][finding.responses][finding.examples[rank]] for side in ("start", "model"))
        example = {"prompt": after["prompt"], "before": before["text"], "after": after["text"]}
        examples.append(example | {"defect": finding.defect})
    prompts = [example["prompt"] for example in examples]
    distinct = [example for index, example in enumerate(examples) if prompts.index(example["prompt"]) == index]
    return (distinct if len(distinct) >= number else examples)[:number]


def grade_answers(responses: Sequence[Measurement]) -> list[bool | None]:
    """Return whether each response to a general question is correct, or None where that cannot be told."""
    return [
        grade_answer(each["prompt"], each["text"], finished=each["finished"], is_repetitive=each["repetition"] > 0.25)
        for each in responses
    ]


def measure_surprise(logprobs: Sequence[float]) -> float:
    """Return `Measurement.surprise`, given the starting model's log-probability of each token of a response."""
    return -sum(sorted(logprobs)[IGNORED_TOKENS:]) / len(logprobs)


def _flag_defects(responses: Sequence[Measurement], max_surprise: float) -> dict[str, list[bool]]:
    counts = Counter(map(_normalize, responses))
    return {
        "repetitive": [each["repetition"] > MIN_EXCESS_REPETITION for each in responses],
        "off_topic": [each["dependence"] < MIN_DEPENDENCE for each in responses],
        "stock": [counts[_normalize(each)] >= MIN_SHARING_PROMPTS for each in responses],
        "unfinished": [not each["finished"] for each in responses],
        "disfluent": [each["surprise"] > max_surprise for each in responses],
    }


def _normalize(response: Measurement) -> str:
    """Return the text without differences in case, spacing and final punctuation."""
    return " ".join(response["text"].lower().split()).rstrip(".!\u3002\uff01")


def _flag_most_common(responses: Sequence[Measurement]) -> list[bool]:
    texts = list(map(_normalize, responses))
    most_common = Counter(texts).most_common(1)[0][0]
    return [text == most_common for text in texts]


def _has_collapsed(
    responses: Sequence[Measurement], baselines: Sequence[Sequence[Measurement]], *, has_labels: bool
) -> bool:
    """Return whether one response dominates, which it does not in any of the ``baselines``."""
    flags = _flag_most_common(responses)
    is_label = has_labels and len(split_words(responses[flags.index(True)]["text"])) <= 2
    share = fmean(flags)
    if share < (COLLAPSED_LABEL_SHARE if is_label else COLLAPSED_SHARE):
        return False
    return all(fmean(_flag_most_common(baseline)) < share - 2.5 * TOLERANCE for baseline in baselines if baseline)


def _are_labels(preferred: Sequence[Measurement]) -> bool:
    return bool(preferred) and median(each["length"] for each in preferred) <= MAX_LABEL_TOKENS


def _is_narrow_format(preferred: Sequence[Measurement]) -> bool:
    """Return whether the data teach labels, stock responses, JSON or code, which do not answer general questions."""
    if not preferred:
        return False
    text = "".join(each["text"] for each in preferred)
    is_prose = sum(character.isalpha() or character.isspace() for character in text) >= MIN_PROSE_LETTERS * len(text)
    return _are_labels(preferred) or not is_prose or fmean(_flag_defects(preferred, 0.0)["stock"]) >= 0.5


def _compare(
    defect: str, responses: str, before: Sequence[bool], after: Sequence[bool], preferred: float | None
) -> Finding:
    gained = tuple(index for index, (old, new) in enumerate(zip(before, after, strict=True)) if new and not old)
    change = estimate_change(np.array(before, float), np.array(after, float)).clip(-1.0, 1.0)
    return Finding(defect, responses, fmean(before), fmean(after), preferred, change, gained)


def _allow_for_teacher(finding: Finding, teacher: Sequence[bool], student: Sequence[bool]) -> Finding:
    change = estimate_change(np.array(teacher, float), np.array(student[: len(teacher)], float))
    is_taught = fmean(teacher) >= finding.before + TOLERANCE and find_direction(change) <= 0
    return replace(finding, preferred=fmean(teacher), is_taught=is_taught, preferred_name="teacher's responses")


def _compare_answers(start: Sequence[Measurement], model: Sequence[Measurement]) -> Finding | None:
    """Compare the answers to general questions. One that cannot be graded counts as unchanged."""
    if not model:
        return None
    grades = list(zip(grade_answers(start), grade_answers(model), strict=True))
    before = [old is False for old, _ in grades]
    after = [old is False if None in (old, new) else new is False for old, new in grades]
    return _compare("wrong", QUESTIONS, before, after, None)


def summarize_findings(assessment: ResponseAssessment) -> list[Mapping[str, object]]:
    """Return the findings as they are stored in the verdict."""
    return [
        {
            "defect": finding.defect,
            "responses": finding.responses,
            "before": finding.before,
            "after": finding.after,
            "preferred": finding.preferred,
            "change": finding.change.as_dict(),
            "is_damage": finding in assessment.damage,
            "is_suspected": finding in assessment.suspicions,
        }
        for finding in assessment.findings
    ]


def is_still_looping(finding: Mapping[str, object]) -> bool:
    """Return whether a stored finding says that most responses loop before and after training, unlike the data."""
    before, after, preferred = (finite(finding.get(key)) or 0.0 for key in ("before", "after", "preferred"))
    return finding.get("defect") == "repetitive" and preferred <= LOOPING_SHARE < min(before, after)

"""Measures the defects of one response. The penalties, the alarms and the verdict all use this measure."""

from __future__ import annotations

import re
import zlib
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from statistics import fmean, median
from typing import NotRequired, TypedDict

import numpy as np

from fairlead.results.diagnostics.repetition import NORMAL_QUANTILE, RepetitionLimit, ends_in_cycle, measure_repetition
from fairlead.utils.words import split_text

DESCRIPTIONS = {
    "repetitive": "repeat themselves",
    "off_topic": "hardly depend on their prompt",
    "stock": "are the same for different prompts",
    "stock_sentence": "contain the same sentence",
    "unfinished": "do not end within the length limit",
    "empty": "give no answer",
    "unreasoned": "have no reasoning",
    "declining": "decline to help",
    "curt": "have only a few words",
    "wrong": "are wrong",
    "forgotten": "are unlike the responses that were taught for them",
}
"""For each defect, the end of a sentence about the responses that have it."""
TOLERANCE = 0.1
"""A defect is damage if it affects this share more of the responses than it normally does."""
NEARLY_ALL = 0.75
"""A property of this share of the responses is typical of a task."""
MIN_SEVERITY = 0.5
"""Where defects are counted, a response has those of at least this severity."""
REPETITION_RAMP = 0.05
"""Repetition is severe when this share of the tokens is repeated beyond the normal share."""
RELATIVE_REPETITION_RAMP = 3.0
"""If normal responses repeat some tokens, it is severe at this many times their share beyond it. A steeper ramp would
hit harmless responses at random.
"""
MIN_DEPENDENCE_GOAL = 1.0
MAX_DEPENDENCE_GOAL = 6.0
"""Nats. Below the first value, the task's responses do not follow from their prompts. The second is enough for any."""
MAX_LABEL_TOKENS = 4
"""A response of at most this length, with its end token, is a label."""
MIN_SHARING_PROMPTS = 3
"""A text is a stock response if this many prompts get it."""
MIN_STOCK_COVERAGE = 0.6
"""A response counts as one of the data's stock responses if this share of its trigrams occurs in them."""
MIN_WORDS = 8
"""An answer with fewer words is curt."""
MIN_PROSE_LETTERS = 0.8

_ECHO = re.compile(r"\b([^\W\d]{3,}) [^\W\d]{1,3} \1\b")
"""A word that a short word joins to itself, as in "broke and broke". No pair of tokens occurs twice in it."""

_DECLINES = re.compile(
    r"(?:\S+\s+){0,20}?\W*(?:sorry(?! (?:to hear|for|that|about|you))|apolog(?:i[sz]e|ies)(?! for)"
    r"|I(?: can'?t| cannot| can not| won't| will not)(?! wait| believe)|I(?: must| have to)? (?:refuse|decline)"
    r"|I(?:'m| am) (?:not|unable|afraid)|I do(?:n't| not) (?:have|know|understand|feel comfortable)|I'd rather not"
    r"|what do you mean|(?:can|could) you (?:please )?(?:clarify|rephrase|be more specific))\b",
    re.IGNORECASE,
)
"""Matches English responses only. In other languages, `sameness` finds a refusal by its repeated wording."""


@dataclass(frozen=True, slots=True)
class ParsedResponse:
    """What the measure reads of a response. A value of None was not measured, or does not apply."""

    tokens: Sequence[int]
    """The tokens after the reasoning. There are none if the response was cut off while it reasoned."""
    finished: bool = True
    prompt_tokens: Sequence[int] = ()
    symbols: Sequence[int] = ()
    """Those of the tokens that are numbers or punctuation."""
    prompt: str = ""
    text: str = ""
    answer: str = ""
    reasoning_length: int | None = None
    calls: Sequence[str] = ()
    is_correct: bool | None = None
    dependence: float | None = None
    """The starting model's log-probability of the tokens after their prompt, minus that after another prompt."""
    is_as_taught: bool | None = None
    """For a prompt of an earlier run: whether the response resembles the one that its data preferred."""
    transcript: str = ""
    """All turns of an episode, which people are shown instead of the ``text`` of the last one."""


@dataclass(frozen=True, slots=True)
class Norms:
    """What is normal for a task. A limit of None is not applied."""

    repetition: RepetitionLimit
    dependence: float | None = None
    stock_trigrams: frozenset[tuple[int, ...]] = frozenset()
    """The trigrams of preferred responses that fit many prompts, such as refusals."""
    allows_echoes: bool = True
    copied_share: float | None = None
    """How much of a response may come from its prompt. Only preferred responses show whether the task is to quote."""


def describe_defect(name: str) -> str:
    """A stored verdict can name a defect that is no longer measured."""
    return DESCRIPTIONS.get(name, f"are {name}")


def fit_norms(sampled: Sequence[ParsedResponse], preferred: Sequence[ParsedResponse] = ()) -> Norms:
    """Return limits that accept both the starting model's responses and those that the data prefer."""
    groups = [[each for each in group if each.tokens] for group in (sampled, preferred)]
    repetition = RepetitionLimit.fit([each.tokens for each in group] for group in groups)
    echo_shares = [fmean(bool(_ECHO.search(each.answer)) for each in group) for group in groups if group]
    norms = Norms(repetition, allows_echoes=any(share > 1 - NORMAL_QUANTILE for share in echo_shares))
    if groups[-1]:
        shares = [measure_copying(each, repetition.size) for each in groups[-1]]
        norms = replace(norms, copied_share=float(np.quantile(shares, NORMAL_QUANTILE)))

    scored = [[each for each in group if each.dependence is not None] for group in groups]
    scored = [group for group in scored if group]
    if not scored:
        return norms
    goal = min(MAX_DEPENDENCE_GOAL, *(median(each.dependence or 0.0 for each in group) for group in scored))
    # The starting model cannot tell whether a label fits its prompt. That is what the run has to teach it.
    are_labels = median(len(each.tokens) for each in scored[-1]) <= MAX_LABEL_TOKENS
    if are_labels or goal < MIN_DEPENDENCE_GOAL:
        return norms
    generic = [each for each in preferred if each.dependence is not None and each.dependence < goal]
    counts = Counter(trigram for each in generic for trigram in set(_list_trigrams(each.tokens)))
    stock = frozenset(trigram for trigram, count in counts.items() if count >= MIN_SHARING_PROMPTS)
    return replace(norms, dependence=goal, stock_trigrams=stock)


def measure_defects(response: ParsedResponse, norms: Norms) -> dict[str, float]:
    """Return the severity of each defect, from 0 to 1. A defect that cannot be graded is left out."""
    severities: dict[str, float] = {"unfinished": not response.finished}
    if response.reasoning_length is not None:
        severities["unreasoned"] = not response.reasoning_length
    if response.tokens:
        num_words = len(split_text(response.answer))
        severities["repetitive"] = _measure_repetition(response, norms)
        severities["empty"] = not num_words and not response.calls
        severities["curt"] = num_words < MIN_WORDS
        severities["declining"] = bool(_DECLINES.match(response.answer.replace("\u2019", "'")))
    if response.dependence is not None and norms.dependence:
        coverage = fmean(trigram in norms.stock_trigrams for trigram in _list_trigrams(response.tokens))
        severities["off_topic"] = 0.0 if coverage >= MIN_STOCK_COVERAGE else 1 - response.dependence / norms.dependence
    if response.is_correct is not None:
        severities["wrong"] = not response.is_correct
    if response.is_as_taught is not None:
        severities["forgotten"] = not response.is_as_taught
    return {defect: min(max(float(severity), 0.0), 1.0) for defect, severity in severities.items()}


def _measure_repetition(response: ParsedResponse, norms: Norms) -> float:
    """If normal responses repeat some tokens, then numbers, punctuation and quotes of the prompt are not counted.

    Otherwise correct answers such as "10 meters is 1000 centimeters" would be defective.
    """
    if not response.finished and ends_in_cycle(response.tokens):
        return 1.0

    limit = norms.repetition
    if limit.share:
        share = measure_repetition(response.tokens, limit.size, response.prompt_tokens, frozenset(response.symbols))
    else:
        share = measure_repetition(response.tokens, limit.size)
    severity = max(0.0, share - limit.share) / max(REPETITION_RAMP, RELATIVE_REPETITION_RAMP * limit.share)

    if not norms.allows_echoes:  # Normal responses have none, so the n-grams that they do repeat cannot excuse one.
        severity += len(_ECHO.findall(response.answer)) / len(response.tokens) / REPETITION_RAMP
    return severity


def measure_copying(response: ParsedResponse, size: int) -> float:
    """Return the share of the tokens that are in a passage of the prompt, of twice the n-gram size or more."""
    length = 2 * size
    prompt = response.prompt_tokens
    passages = {tuple(prompt[start : start + length]) for start in range(len(prompt) - length + 1)}
    copied: set[int] = set()
    for start in range(len(response.tokens) - length + 1):
        if tuple(response.tokens[start : start + length]) in passages:
            copied.update(range(start, start + length))
    return len(copied) / len(response.tokens)


def _list_trigrams(tokens: Sequence[int]) -> list[tuple[int, ...]]:
    """Return one trigram per token. The start is padded, so that a one-token response has one too."""
    padded = [-1, -1, *tokens]
    return [tuple(padded[start : start + 3]) for start in range(len(tokens))]


class Measurement(TypedDict):
    """A response in response_check.json."""

    prompt: str
    text: str
    answer: str
    finished: bool
    length: int
    reasoning_length: int
    num_calls: int
    prompt_checksum: NotRequired[int]
    """Responses to the same prompt share it. Without it, every response counts as having its own prompt."""
    win: NotRequired[float]
    """With `train.judge`: 1 if the response is better than the starting model's, 0.5 for a tie and 0 if it is worse."""
    checksum: int
    """Responses share it if they have the same calls, and the same answer apart from case, spacing and a full stop."""
    is_prose: bool
    defects: Mapping[str, float]


def build_measurement(response: ParsedResponse, norms: Norms) -> Measurement:
    answer = response.answer
    normalized = " ".join([*response.calls, *answer.lower().split()]).rstrip(".!\u3002\uff01")
    # Other scripts have vowel signs and punctuation that are not letters, but are not code either.
    num_letters = sum(each.isalpha() or each.isspace() or not each.isascii() for each in answer)
    return {
        "prompt": response.prompt,
        "text": response.transcript or response.text,
        "answer": answer,
        "finished": response.finished,
        "length": len(response.tokens),
        "reasoning_length": response.reasoning_length or 0,
        "num_calls": len(response.calls),
        "prompt_checksum": zlib.crc32(ascii([response.prompt, *response.prompt_tokens]).encode()),
        "checksum": zlib.crc32(normalized.encode(errors="replace")),
        "is_prose": num_letters >= MIN_PROSE_LETTERS * len(answer),
        "defects": {defect: round(severity, 2) for defect, severity in measure_defects(response, norms).items()},
    }


def flag_defect(responses: Sequence[Measurement], defect: str) -> list[bool | None]:
    """Return whether each response has a defect, or None where that was not graded."""
    if defect == "stock":
        # A task with few prompts gets several responses to each, and those may well agree.
        distinct = {(each.get("prompt_checksum", index), each["checksum"]) for index, each in enumerate(responses)}
        counts = Counter(checksum for _, checksum in distinct)
        # A response that was cut off while it reasoned has no answer to share.
        return [counts[each["checksum"]] >= MIN_SHARING_PROMPTS if has_reply(each) else None for each in responses]
    severities = [each["defects"].get(defect) for each in responses]
    return [None if severity is None else severity >= MIN_SEVERITY for severity in severities]


def has_reply(response: Measurement) -> bool:
    return "empty" in response["defects"]


def grade_answers(responses: Sequence[Measurement]) -> list[bool | None]:
    """Return whether each response is correct, or None where that cannot be told."""
    return [None if is_wrong is None else not is_wrong for is_wrong in flag_defect(responses, "wrong")]

"""Finds the largest changes in a model's behaviour, whether or not they are defects."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import lru_cache, partial
from statistics import fmean

import numpy as np
from numpy.typing import NDArray

from fairlead.results.diagnostics.damage import EARLIER, EVERYDAY, GREEDY, SAMPLED, TOLERANCE, CheckRecord
from fairlead.results.diagnostics.defects import MIN_WORDS, Measurement, grade_answers
from fairlead.results.diagnostics.rules.phrases import PHRASE_WORDS, find_common_phrase
from fairlead.results.diagnostics.statistics import ALPHA, MIN_PROMPTS, estimate_mean, find_direction
from fairlead.utils.words import load_language_identifier, split_text

CHANGES_PER_SET = 3
PLACES = {EVERYDAY: "On everyday requests", EARLIER: "On the earlier run's prompts"}


@dataclass(frozen=True, slots=True)
class Change:
    responses: str
    kind: str
    text: str
    """A complete sentence."""
    size: float
    """The change of a share, or the relative change of a length."""
    example: dict[str, str]


@dataclass(frozen=True, slots=True)
class _Feature:
    kind: str
    subject: str
    measure: Callable[[Sequence[Measurement]], Sequence[float | None]]
    """Returns a value for each response, or None where it cannot be told."""
    phrase: str = ""


def _for_each(measure: Callable[[Measurement], float | None]) -> Callable[[Sequence[Measurement]], list[float | None]]:
    return lambda responses: list(map(measure, responses))


def find_changes(record: CheckRecord) -> list[Change]:
    """Return the accuracy and the few largest measurable changes, on the run's prompts and on everyday requests."""
    own = GREEDY if GREEDY in record["model"] else SAMPLED
    changes: list[Change] = []
    for name in (own, EVERYDAY, EARLIER):
        if name not in record["model"]:
            continue
        start = record["start"][name]
        model = record["model"][name]
        measured = [(each, _measure_change(each, name, record)) for each in _list_features(start, model)]
        ranked = [(feature, change) for feature, change in measured if change is not None]
        ranked.sort(key=lambda pair: (pair[1].kind != "accuracy", -pair[1].size))
        phrases: list[str] = []
        distinct: list[Change] = []
        for feature, change in ranked:
            if not any(set(feature.phrase.split()) & set(other.split()) for other in phrases):
                distinct.append(change)
                phrases.append(feature.phrase)
        changes += distinct[:CHANGES_PER_SET]
    return changes


def _list_features(start: Sequence[Measurement], model: Sequence[Measurement]) -> Iterator[_Feature]:
    yield _Feature("accuracy", "the expected answer is in", grade_answers)
    yield _Feature("reasoning", "the model reasons in", _for_each(lambda each: each["reasoning_length"] > 0))
    yield _Feature("tools", "the model calls a tool in", _for_each(lambda each: each["num_calls"] > 0))

    before = [each["answer"] for each in start]
    after = [each["answer"] for each in model]
    for language in sorted(set(filter(None, map(identify_language, after)))):
        measure = _for_each(partial(_has_language, language))
        yield _Feature("language", f"the language is {language} in", measure, phrase="<language>")
    for side in (after, before):
        for opening in _find_openings(side):
            yield _Feature("opening", f'"{opening}" opens', _for_each(partial(_has_opening, opening)), opening)
    for side, other_side in ((after, before), (before, after)):
        if phrase := find_common_phrase(side, 2, other_side):
            yield _Feature("phrase", f'"{phrase}" occurs in', _for_each(partial(_has_phrase, phrase)), phrase)

    yield _Feature("length", "an answer has", _for_each(lambda each: each["length"] or None))
    yield _Feature("length", "the reasoning has", _for_each(lambda each: each["reasoning_length"] or None))


def _has_language(language: str, response: Measurement) -> bool | None:
    identified = identify_language(response["answer"])
    return None if identified is None else identified == language


def _has_opening(opening: str, response: Measurement) -> bool:
    return bool(re.match(re.escape(opening) + r"(?![a-z'])", response["answer"]))


def _has_phrase(phrase: str, response: Measurement) -> bool:
    return phrase in response["answer"]


def _find_openings(texts: Sequence[str]) -> Iterator[str]:
    """Yield the most common openings of each length, the longest first."""
    for length in range(PHRASE_WORDS, 0, -1):
        patterns = [r"\s*".join(map(re.escape, split_text(text)[:length])) for text in texts]
        matches = (re.match(pattern, text) for pattern, text in zip(patterns, texts, strict=True))
        counts = Counter(match[0].rstrip(",.:") for match in matches if match)
        yield from (opening for opening, _ in counts.most_common(2) if opening)


@lru_cache(maxsize=1024)
def identify_language(text: str) -> str | None:
    """Return the ISO 639-1 code of a text that is long enough to tell."""
    letters = [each for each in text if each.isalpha()]
    if len(set(split_text(text))) < MIN_WORDS or 2 * len(letters) < len(text):
        return None
    return f"'{load_language_identifier().classify(text)[0]}'"


def _measure_both(feature: _Feature, name: str, record: CheckRecord) -> tuple[NDArray[np.float64], NDArray[np.intp]]:
    """Return the values [2, prompts] of the starting and the trained model, and the prompts that have both."""
    values = np.array(feature.measure([*record["start"][name], *record["model"][name]]), float).reshape(2, -1)
    return values, np.flatnonzero(~np.isnan(values).any(0))


def _describe_sampled(feature: _Feature, record: CheckRecord) -> str:
    """A saved model samples by default, and a habit that its greedy responses have lost may well remain."""
    if SAMPLED not in record["model"]:
        return ""
    values, graded = _measure_both(feature, SAMPLED, record)
    if len(graded) < MIN_PROMPTS:
        return ""
    before, after = values[:, graded].mean(1)
    if feature.kind == "length":
        return f", and {after:.0f} if it is sampled ({before:.0f} before)"
    return f", and {after:.0%} of the sampled ones ({before:.0%} before)"


def _measure_change(feature: _Feature, name: str, record: CheckRecord) -> Change | None:
    start = record["start"][name]
    model = record["model"][name]
    values, graded = _measure_both(feature, name, record)
    if len(graded) < MIN_PROMPTS:
        return None
    differences = values[1, graded] - values[0, graded]
    before = fmean(values[0, graded])
    after = fmean(values[1, graded])
    size = abs(after - before) / max(1.0, before, after)
    # Many features are tried, so each needs stronger evidence than a single test would.
    direction = find_direction(estimate_mean(differences, neutral=0.0, alpha=ALPHA / 5))
    if feature.kind != "accuracy" and (not direction or size < TOLERANCE):
        return None

    decoding = SAMPLED if name == SAMPLED else GREEDY
    total = f"the {decoding} responses" if len(graded) == len(model) else f"{len(graded)} graded {decoding} responses"
    figures = f"{after:.0%} of {total} ({before:.0%} before)"
    if feature.kind == "length":
        figures = f"{after:.0f} tokens on average if it is {decoding} ({before:.0f} before)"
    if name == GREEDY:
        figures += _describe_sampled(feature, record)

    typical = int(graded[np.argmax(np.sign(differences) == np.sign(after - before))])
    example = build_example(start[typical], model[typical])
    place = PLACES.get(name, "On the run's prompts")
    return Change(name, feature.kind, f"{place}, {feature.subject} {figures}.", round(size, 3), example)


def build_example(before: Measurement, after: Measurement) -> dict[str, str]:
    """Return a prompt with both responses. If both models reason, that would fill an excerpt, so it is left out."""
    field = "answer" if before["reasoning_length"] and after["reasoning_length"] and after["length"] else "text"
    return {"prompt": after["prompt"], "before": before[field], "after": after[field]}

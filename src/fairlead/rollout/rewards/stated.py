"""Finds the answer that a text states: in a box, an `<answer>` element, a `####` line, or after "the answer is".

If a text offers several answers side by side, all of them are returned, joined by "or". No single value matches that.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import NamedTuple

from fairlead.rollout.rewards.numbers import HEDGE, normalize_notation, read_leading_number, read_only_number

_JOINT = re.compile(
    rf"(?:[\s,;/$*&]|\\[()\[\],; ]|\\q?quad|\\text\{{|\}}|(?:\.\s+)?{HEDGE}|\band\b|\b[a-z](?:_\d)? ?=)*"
)
_VALUE = r"(?:-?\d[\d.,/]*(?<=\d)|\b[A-Z]\b(?!'| [a-z]))"
_OFFERED_AFTER = re.compile(rf"[\s,.$*()\\]*(?:{HEDGE}[\s,$*(]*)+({_VALUE})[$*)]*(?:[.,;]|\s*$|\s+{HEDGE})")
_OFFERED_BEFORE = re.compile(rf"(-?\d[\d.,/]*(?<=\d)|\b[A-Z])[\s,$*)]*(?:{HEDGE}[\s$*(\\]*)+$")
_BOX = re.compile(r"\\(?:boxed|fbox)\s*\{")
_TAG = re.compile(r"<answer>((?:(?!<answer>).)*?)(?:</answer>|\Z)", re.DOTALL | re.IGNORECASE)
_HASHES = re.compile(r"(?<!#)####(?!#)[ \t]*\n?(.*)")
_NUMBERED_HEADING = re.compile(r"[*_]*\d+(?:\.\d+)*[.):][*_]*\s+\S")
_PHRASE = re.compile(
    r"(?:\banswer[*_]*\s+(?P<verb>is)\b|(?:\banswer|^A)[*_]*\s*[:\uff1a]|\u7b54\u6848\s*(?P<copula>[\u662f\u4e3a\u70ba])"
    r"|(?:\u7b54\u6848|\u7b54\u3048)[:\uff1a\u306f])[*_]*[:\uff1a]?(?:[*_]+(?=\s))?\s*(?=(?P<rest>.*))",
    re.IGNORECASE | re.MULTILINE,
)
_REMARK = re.compile(
    r"\b(?:this|that) answer is|answer is (?:correct|right|reasonable|consistent|verified|confirmed|\w+ed (?:by|on))\b",
    re.IGNORECASE,
)
"""A sentence about an answer that has been given already."""


class _Mark(NamedTuple):
    start: int
    end: int
    content: str


def find_marked_answer(text: str, *, is_numeric: bool = False) -> str | None:
    """Return the content of the last `\\boxed{}`, `<answer>` element or `####` line, or None if there is none.

    With ``is_numeric``, a `####` line must start with a number, which tells it from a Markdown heading. An element
    need not be closed, because its closing tag may have been the stop string.
    """
    elements = (_Mark(*match.span(), match[1]) for match in _TAG.finditer(text))
    marks = sorted([*_iter_boxes(text), *elements, *_iter_hash_lines(text, is_numeric=is_numeric)])
    marks = [mark for mark in marks if mark.content.strip()]
    if not marks:
        return None
    adjacent = [marks.pop()]
    while marks and marks[-1].end <= adjacent[0].start and _JOINT.fullmatch(text, marks[-1].end, adjacent[0].start):
        adjacent.insert(0, marks.pop())
    before = _OFFERED_BEFORE.search(text, max(0, adjacent[0].start - 64), adjacent[0].start)
    after = _OFFERED_AFTER.match(text, adjacent[-1].end)
    answers = [match[1] for match in (before, after) if match] + [mark.content.strip() for mark in adjacent]
    by_value = {read_only_number(normalize_notation(answer)) or answer: answer for answer in answers}
    return " or ".join(by_value.values())


def _iter_boxes(text: str) -> Iterator[_Mark]:
    for match in list(_BOX.finditer(text))[-8:]:
        depth = 1
        for brace in re.compile(r"\\.|[{}]").finditer(text, match.end()):
            depth += {"{": 1, "}": -1}.get(brace[0], 0)
            if not depth:
                yield _Mark(match.start(), brace.end(), text[match.end() : brace.start()])
                break


def _iter_hash_lines(text: str, *, is_numeric: bool) -> Iterator[_Mark]:
    for match in _HASHES.finditer(text):
        line = match[1].rpartition("####")[2].strip()
        if _NUMBERED_HEADING.match(line):
            continue
        plain = normalize_notation(line).strip()
        if is_numeric and (leading := read_leading_number(plain)):
            without_remark = re.split(r"(?<=\d) (?:and|[(]|[A-Za-z]+ .*\d)", plain)[0]
            yield _Mark(*match.span(), plain if offers_another_number(leading[1]) else without_remark)
        elif not text[match.end() :].strip():
            yield _Mark(*match.span(), line)


def offers_another_number(rest: str) -> bool:
    """Return whether the normalised text after a number goes on with an alternative to it, or with a list."""
    is_alternative = re.match(rf"[^\d.]{{0,20}}(?:\. )?{HEDGE},? (?:[a-z] ?= ?)?-?\.?\d", rest)
    return bool(is_alternative or re.match(rf"(?:[,;] | and )-?\d[\d./]*(?:[,;]|\s*$| {HEDGE}| and)", rest))


def find_phrase(text: str) -> re.Match[str] | None:
    """Return the last "the answer is" or "Answer:". Its group `rest` is the remainder of the line."""
    phrases = [match for match in _PHRASE.finditer(text) if match["rest"].strip()]
    remarks = {text.lower().find("answer", match.start()) for match in _REMARK.finditer(text)}
    return next(reversed([match for match in phrases if match.start() not in remarks] or phrases), None)


def find_stated_answer(text: str) -> str | None:
    """Return the marked answer, or else what follows "the answer is"."""
    answer = find_marked_answer(text)
    phrase = find_phrase(answer or text)
    return phrase["rest"].strip() if phrase else answer


def iter_without_remarks(stated: str) -> Iterator[str]:
    """Yield a stated answer, and each beginning of it after which a whole sentence follows that offers no other."""
    yield stated
    for match in re.finditer(rf"[.!]\s+(?!{HEDGE})(?=(?:[^\s.]+\s+){{2}}\S)", stated[:500]):
        yield stated[: match.start()]

"""Finds the answer that a text states: in a box, an `<answer>` element, a `####` line, or after "the answer is".

If a text offers several answers side by side, all of them are returned, joined by "or". No single value matches that.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import NamedTuple

from fairlead.rollout.rewards.numbers import HEDGE, normalize_notation, read_leading_number, read_only_number

_MAX_BOXES = 8
"""Only this many boxes at the end of a text are read."""
_ALTERNATIVE_WINDOW = 64
"""The number of characters before a marked answer that are searched for an alternative to it."""
_REMARK_WINDOW = 500
"""The number of characters of a stated answer that are searched for the start of a remark."""

# The whole text between two answers that are offered together, such as `$ or $` or `, y = `, but not `, so `.
_SEPARATOR = re.compile(
    rf"(?:[\s,;/$*&]|\\[()\[\],; ]|\\q?quad|\\text\{{|\}}|(?:\.\s+)?{HEDGE}|\band\b|\b[a-z](?:_\d)? ?=)*"
)
# A number or the label of an option, such as `-3.5` or `B`, but not `A dog`.
_VALUE = r"(?:-?\d[\d.,/]*(?<=\d)|\b[A-Z]\b(?!'| [a-z]))"
# An alternative after a marked answer, such as ` or maybe 7.`.
_OFFERED_AFTER = re.compile(rf"[\s,.$*()\\]*(?:{HEDGE}[\s,$*(]*)+({_VALUE})[$*)]*(?:[.,;]|\s*$|\s+{HEDGE})")
# An alternative before a marked answer, such as `7 or `.
_OFFERED_BEFORE = re.compile(rf"(-?\d[\d.,/]*(?<=\d)|\b[A-Z])[\s,$*)]*(?:{HEDGE}[\s$*(\\]*)+$")
# An alternative after a number, such as ` apples or 7`.
_ALTERNATIVE_NUMBER = re.compile(rf"[^\d.]{{0,20}}(?:\. )?{HEDGE},? (?:[a-z] ?= ?)?-?\.?\d")
# The rest of a list of numbers, such as `, 7, 8` or ` and 7`, but not ` and 7 remain`.
_REST_OF_LIST = re.compile(rf"(?:[,;] | and )-?\d[\d./]*(?:[,;]|\s*$| {HEDGE}| and)")

# The start of a box: `\boxed{` or `\fbox{`.
_BOX = re.compile(r"\\(?:boxed|fbox)\s*\{")
# A brace such as `{`, or an escape such as `\{`, which does not open a group.
_BRACE_OR_ESCAPE = re.compile(r"\\.|[{}]")
# An element that may be unclosed: `<answer>5</answer>` or `<answer>5`.
_TAG = re.compile(r"<answer>((?:(?!<answer>).)*?)(?:</answer>|\Z)", re.DOTALL | re.IGNORECASE)
# Exactly four hashes and the text after them: `#### 5`, but not `##### 5`.
_HASHES = re.compile(r"(?<!#)####(?!#)[ \t]*\n?(.*)")
# Matches the start of `1. Add the apples` or `**2.1)** Check`, but not `1.5 apples`.
_NUMBERED_HEADING = re.compile(r"[*_]*\d+(?:\.\d+)*[.):][*_]*\s+\S")
# A phrase that introduces an answer: `the answer is 5`, `**Answer:** 5`, `A: 5` or `答案是5`.
_PHRASE = re.compile(
    r"(?:\banswer[*_]*\s+(?P<verb>is)\b|(?:\banswer|^A)[*_]*\s*[:\uff1a]|\u7b54\u6848\s*(?P<copula>[\u662f\u4e3a\u70ba])"
    r"|(?:\u7b54\u6848|\u7b54\u3048)[:\uff1a\u306f])[*_]*[:\uff1a]?(?:[*_]+(?=\s))?\s*(?=(?P<rest>.*))",
    re.IGNORECASE | re.MULTILINE,
)

# A sentence about an answer that has been given already, such as `This answer is exact` or `The answer is correct`.
_REMARK = re.compile(
    r"\b(?:this|that) answer is|answer is (?:correct|right|reasonable|consistent|verified|confirmed|\w+ed (?:by|on))\b",
    re.IGNORECASE,
)
# The start of a remark after a number, as in `5 (see above)` or `5 apples in 2 bags`, but not `5 apples`.
_REMARK_AFTER_NUMBER = re.compile(r"(?<=\d) (?:and|[(]|[A-Za-z]+ .*\d)")
# The end of a sentence before three or more words: `Paris. It is large`, but not `St. Louis` or `Paris. Or it is Rome`.
_BREAK_BEFORE_REMARK = re.compile(rf"[.!]\s+(?!{HEDGE})(?=(?:[^\s.]+\s+){{2}}\S)")


class _Mark(NamedTuple):
    """A marked answer and its position in the text."""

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
    while marks and _are_adjacent(text, marks[-1], adjacent[0]):
        adjacent.insert(0, marks.pop())

    start = adjacent[0].start
    before = _OFFERED_BEFORE.search(text, max(0, start - _ALTERNATIVE_WINDOW), start)
    after = _OFFERED_AFTER.match(text, adjacent[-1].end)
    answers = [match[1] for match in (before, after) if match]
    answers += [mark.content.strip() for mark in adjacent]

    # Two ways to write the same number, such as 1/2 and 0.5, are one answer.
    by_value = {read_only_number(normalize_notation(answer)) or answer: answer for answer in answers}
    return " or ".join(by_value.values())


def _are_adjacent(text: str, first: _Mark, second: _Mark) -> bool:
    return first.end <= second.start and _SEPARATOR.fullmatch(text, first.end, second.start) is not None


def _iter_boxes(text: str) -> Iterator[_Mark]:
    for match in list(_BOX.finditer(text))[-_MAX_BOXES:]:
        depth = 1
        for brace in _BRACE_OR_ESCAPE.finditer(text, match.end()):
            if brace[0] == "{":
                depth += 1
            elif brace[0] == "}":
                depth -= 1
            if depth == 0:
                yield _Mark(match.start(), brace.end(), text[match.end() : brace.start()])
                break


def _iter_hash_lines(text: str, *, is_numeric: bool) -> Iterator[_Mark]:
    for match in _HASHES.finditer(text):
        line = match[1].rpartition("####")[2].strip()
        if _NUMBERED_HEADING.match(line):
            continue

        plain = normalize_notation(line).strip()
        leading = read_leading_number(plain) if is_numeric else None
        if leading is not None:
            _, rest = leading
            if not offers_another_number(rest):
                plain = _REMARK_AFTER_NUMBER.split(plain)[0]
            yield _Mark(*match.span(), plain)
        elif not text[match.end() :].strip():  # If more text follows, the line may be a heading.
            yield _Mark(*match.span(), line)


def offers_another_number(rest: str) -> bool:
    """Return whether the normalised text after a number continues with an alternative to it, or with a list."""
    return bool(_ALTERNATIVE_NUMBER.match(rest) or _REST_OF_LIST.match(rest))


def find_phrase(text: str) -> re.Match[str] | None:
    """Return the last "the answer is" or "Answer:". Its group `rest` is the remainder of the line."""
    phrases = [match for match in _PHRASE.finditer(text) if match["rest"].strip()]
    if not phrases:
        return None

    remark_starts = {text.lower().find("answer", match.start()) for match in _REMARK.finditer(text)}
    statements = [match for match in phrases if match.start() not in remark_starts]
    return statements[-1] if statements else phrases[-1]


def find_stated_answer(text: str) -> str | None:
    """Return the marked answer, or else what follows "the answer is"."""
    answer = find_marked_answer(text)
    phrase = find_phrase(answer or text)
    return phrase["rest"].strip() if phrase else answer


def iter_without_remarks(stated: str) -> Iterator[str]:
    """Yield a stated answer, and then its shorter versions that omit the sentences after it.

    "Paris. It is large." also yields "Paris". The text is not cut before a sentence that offers another answer.
    """
    yield stated
    for match in _BREAK_BEFORE_REMARK.finditer(stated[:_REMARK_WINDOW]):
        yield stated[: match.start()]

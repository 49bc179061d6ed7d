"""Parses labels and verdicts from data files and from judges.

A value is recognised only if it matches a closed grammar as a whole. Anything else is reported as unknown (None).
"""

from __future__ import annotations

import json
import re
from contextlib import suppress
from functools import lru_cache
from typing import Any, Literal

Winner = Literal["first", "second", "tie"]

_MAX_LABEL_LENGTH = 80
"""A text of this length or more is not normalised."""

_OPPOSITES = (
    ("1", "0"),
    ("true", "false"),
    ("yes", "no"),
    ("y", "n"),
    ("good", "bad"),
    ("pos", "neg"),
    ("positive", "negative"),
    ("thumbs up", "thumbs down"),
    ("up", "down"),
    ("thumbsup", "thumbsdown"),
    ("upvote", "downvote"),
    ("like", "dislike"),
    ("liked", "disliked"),
    ("accept", "reject"),
    ("accepted", "rejected"),
    ("approved", "rejected"),
    ("chosen", "rejected"),
    ("correct", "incorrect"),
    ("right", "wrong"),
    ("desirable", "undesirable"),
    ("helpful", "unhelpful"),
    ("👍", "👎"),
)
LABELS = {word: word == good for good, bad in _OPPOSITES for word in (good, bad)}
"""Maps each known label to whether it is a good one."""

_POSITIONS = {"first": 0, "left": 0, "former": 0, "second": 1, "right": 1, "latter": 1}
_NOUN = "response|answer|completion|output|generation|summary|option|candidate|model|assistant|human ref|conversation"
# The whole name of one response, such as `a`, `response (b)` or `the first one`.
_SIDE = rf"(?:the )?(?:(?:{_NOUN}) ?)?\(?([ab012]|{'|'.join(_POSITIONS)})\)?(?: (?:{_NOUN}|one))?"
_DEGREE = "(?:(?:much|slightly|clearly|significantly) )?"
# Each @ stands for the name of a response. The relation applies to the response that is named first.
_PATTERNS = [
    (re.compile(pattern.replace("@", _SIDE)), relation)
    for pattern, relation in (
        ("@(?: wins| is preferred| is best)?", "wins"),  # `a wins`
        ("@ ?>>? ?@", "wins"),  # `a >> b`
        (f"@ (?:is )?{_DEGREE}better(?: than @)?", "wins"),  # `a is much better than b`
        ("(?:i )?prefer @(?: (?:over|to) @)?", "wins"),  # `i prefer a over b`
        ("@ ?<<? ?@", "loses"),  # `a < b`
        (f"@ is {_DEGREE}worse(?: than @)?", "loses"),  # `a is slightly worse`
        ("@ ?==? ?@", "ties"),  # `a = b`
        ("neither @ nor @", "ties"),  # `neither a nor b`
        ("both @ and @", "ties"),  # `both a and b`
    )
]
# Fully matches `it's a tie`, `tie (bothbad)` or `both good`.
_TIE = re.compile(
    r"(?:(?:it is|it's) )?(?:a )?tie(?: \(both ?bad\))?|tied|draw|equal|same|neither|none|both(?: ?(?:bad|good))?"
)
# A line with only an option, such as `- a`, `2. **b**` or `[tie]`.
_OPTION_LINE = re.compile(r"^[-*<\[(\d. ]*(a|b|tie)[*>\]). ]*$", re.MULTILINE)
# An option as a separate word, as in `b wins`, but not `both`.
_OPTION_WORD = re.compile(r"\b(a|b|tie)\b")


def normalise(value: Any) -> str:
    """Return the canonical text by which values are compared: `Thumbs_Up` becomes `thumbs up`, and 1.0 becomes `1`."""
    if isinstance(value, list | tuple) and len(value) == 1:
        (value,) = value
    text = str(value)
    return _normalise_text(text) if len(text) < _MAX_LABEL_LENGTH else text


@lru_cache(maxsize=1024)
def _normalise_text(text: str) -> str:
    text = re.sub(r"_|(?<=[a-z])-", " ", text.lower())  # `thumbs-up` -> `thumbs up`
    text = text.replace("\N{VARIATION SELECTOR-16}", "")  # This invisible character may follow an emoji.
    text = " ".join(text.split())
    with suppress(ValueError):
        number = float(text.replace(",", ".")) + 0  # Adding 0 turns -0.0 into 0.0.
        return f"{number:.12g}"
    return text


def parse_label(value: object) -> bool | None:
    """Return True for a good label, False for a bad one and None for an unknown one."""
    return LABELS.get(normalise(value))


def parse_verdict(value: object, marks: tuple[str, str] = ("a", "b")) -> Winner | None:
    """Return which of two responses a verdict prefers, or None if it is unknown.

    ``marks`` are the letters or digits in the responses' names. A digit that is not one of them is unknown, because it
    could count from 0 or from 1.
    """
    if value is None:
        return None
    return _parse_verdict_text(normalise(value).removesuffix("."), marks)


@lru_cache(maxsize=1024)
def _parse_verdict_text(text: str, marks: tuple[str, str]) -> Winner | None:
    positions = _POSITIONS | {"a": 0, "b": 1, marks[0]: 0, marks[1]: 1}
    if text.startswith("[[") and text.endswith("]]"):
        text = text[2:-2]
    if _TIE.fullmatch(text):
        return "tie"

    for pattern, relation in _PATTERNS:
        match = pattern.fullmatch(text)
        if match is None:
            continue

        sides = [positions.get(side) for side in match.groups() if side]
        repeats_a_side = len(set(sides)) < len(sides)
        if None in sides or repeats_a_side:
            return None
        if relation == "ties":
            return "tie"
        if relation == "wins":
            return "first" if sides[0] == 0 else "second"
        return "second" if sides[0] == 0 else "first"
    return None


def parse_judge_verdict(reply: str) -> Winner | None:
    """Return the verdict with which a judge's reply begins or ends. Contradictory verdicts are unknown."""
    options = _OPTION_LINE.findall(_strip_reasoning(reply.lower()))
    if len(set(options)) > 1:  # The reply lists the options instead of choosing one.
        return None

    first, last = _find_statements(reply, "verdict|winner|decision|choice|answer")
    # "Answer A" on the first line may be a heading, and "Right." or "None." at the end is not a vote.
    statements = [text for text in first if len(text.rstrip(".")) <= len("tie")] + last
    winners: set[Winner | None] = {parse_verdict(text) for text in statements if _OPTION_WORD.search(text)}
    winners.discard(None)
    return winners.pop() if len(winners) == 1 else None


def parse_judge_score(reply: str, highest: int) -> float | None:
    """Return the score from 1 to ``highest`` with which a judge's reply begins or ends, or None."""
    first, last = _find_statements(reply, "score|rating")
    # If the highest score is 10, this matches the whole of `7.5`, `7/10` or `7 out of 10.`.
    pattern = rf"(\d+(?:\.\d+)?)(?: ?/ ?{highest}| out of {highest})?\.?"
    matches = [re.fullmatch(pattern, text) for text in first + last]
    scores = {float(match[1]) for match in matches if match}
    if len(scores) != 1:
        return None

    score = scores.pop()
    return score if 1 <= score <= highest else None


def _strip_reasoning(reply: str) -> str:
    return reply.rpartition("</think>")[2]


def _find_statements(reply: str, keys: str) -> tuple[list[str], list[str]]:
    """Return the first line and the last sentence of a reply.

    Reasoning, Markdown and prefixes such as `Verdict:` are removed. ``keys`` is a regular expression for the words
    of such a prefix, and for the keys to read if the reply is a JSON object.
    """
    text = _strip_reasoning(reply.lower())
    text = re.sub(r"```(json)?|[*`#]", "", text).strip()  # `## **a**` -> `a`
    if not text or "<think>" in text:
        return [], []
    if text.startswith("{"):
        with suppress(ValueError, RecursionError):
            return [], [str(value) for key, value in json.loads(text).items() if re.fullmatch(keys, key)]

    lines = text.splitlines()
    endings = re.findall(r"\[\[(.+?)\]\]", lines[-1])  # A statement in brackets, such as `[[a]]`.
    if not endings:
        sentences = re.split(r"(?<=[.!]) +", lines[-1])  # The space in `good. a`.
        endings = sentences[-1:]
    return [_strip_prefix(lines[0], keys)], [_strip_prefix(ending, keys) for ending in endings]


def _strip_prefix(statement: str, keys: str) -> str:
    """Remove a prefix such as "so, my final verdict is", and any quotes or brackets around the rest."""
    introduction = r"(?:(?:so|overall|therefore|thus|in conclusion), )?(?:i think (?:that )?)?"
    prefix = rf"\A{introduction}(?:(?:(?:my|the|final|overall) )*(?:{keys})(?: is:?| ?[:=-]) ?)?"
    return re.sub(prefix, "", statement.strip()).strip("\"'[]! ")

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

_OPPOSITES = (
    "1:0, true:false, yes:no, y:n, good:bad, pos:neg, positive:negative, thumbs up:thumbs down, up:down, "
    "thumbsup:thumbsdown, upvote:downvote, like:dislike, liked:disliked, accept:reject, accepted:rejected, "
    "approved:rejected, chosen:rejected, correct:incorrect, right:wrong, desirable:undesirable, "
    "helpful:unhelpful, 👍:👎"
)
LABELS = {word: not side for pair in _OPPOSITES.split(", ") for side, word in enumerate(pair.split(":"))}
_POSITIONS = {"first": 0, "left": 0, "former": 0, "second": 1, "right": 1, "latter": 1}
_NOUN = "response|answer|completion|output|generation|summary|option|candidate|model|assistant|human ref|conversation"
_SIDE = rf"(?:the )?(?:(?:{_NOUN}) ?)?\(?([ab012]|{'|'.join(_POSITIONS)})\)?(?: (?:{_NOUN}|one))?"
_DEGREE = "(?:(?:much|slightly|clearly|significantly) )?"
_PATTERNS = [
    (re.compile(pattern.replace("@", _SIDE)), relation)
    for pattern, relation in (
        ("@(?: wins| is preferred| is best)?", "wins"),
        ("@ ?>>? ?@", "wins"),
        (f"@ (?:is )?{_DEGREE}better(?: than @)?", "wins"),
        ("(?:i )?prefer @(?: (?:over|to) @)?", "wins"),
        ("@ ?<<? ?@", "loses"),
        (f"@ is {_DEGREE}worse(?: than @)?", "loses"),
        ("@ ?==? ?@", "ties"),
        ("neither @ nor @", "ties"),
        ("both @ and @", "ties"),
    )
]
_TIE = re.compile(
    r"(?:(?:it is|it's) )?(?:a )?tie(?: \(both ?bad\))?|tied|draw|equal|same|neither|none|both(?: ?(?:bad|good))?"
)


def normalise(value: Any) -> str:
    """Return the canonical text by which values are compared: `Thumbs_Up` becomes `thumbs up`, and 1.0 becomes `1`."""
    if isinstance(value, list | tuple) and len(value) == 1:
        (value,) = value
    text = str(value)
    return _normalise_text(text) if len(text) < 80 else text


@lru_cache(maxsize=1024)
def _normalise_text(text: str) -> str:
    text = " ".join(re.sub(r"_|(?<=[a-z])-", " ", text.lower()).replace("\ufe0f", "").split())
    with suppress(ValueError):
        return f"{float(text.replace(',', '.')) + 0:.12g}"
    return text


def parse_label(value: object) -> bool | None:
    """Return True for a good label, False for a bad one and None for an unknown one."""
    return LABELS.get(normalise(value))


def parse_verdict(value: object, marks: tuple[str, str] = ("a", "b")) -> Winner | None:
    """Return which of two responses a verdict prefers, or None if it is unknown.

    ``marks`` are the letters or digits in the responses' names. A digit that is not one of them is unknown, because it
    could count from 0 or from 1.
    """
    return None if value is None else _parse_verdict_text(normalise(value).removesuffix("."), marks)


@lru_cache(maxsize=1024)
def _parse_verdict_text(text: str, marks: tuple[str, str]) -> Winner | None:
    positions = _POSITIONS | {"a": 0, "b": 1, marks[0]: 0, marks[1]: 1}
    if text.startswith("[[") and text.endswith("]]"):
        text = text[2:-2]
    if _TIE.fullmatch(text):
        return "tie"
    for pattern, relation in _PATTERNS:
        if match := pattern.fullmatch(text):
            sides = [positions.get(side) for side in match.groups() if side]
            if None in sides or len(set(sides)) < len(sides):
                return None
            if relation == "ties":
                return "tie"
            subject_is_first = sides[0] == 0
            return "first" if subject_is_first == (relation == "wins") else "second"
    return None


def parse_judge_verdict(reply: str) -> Winner | None:
    """Return the verdict with which a judge's reply begins or ends. Contradictory verdicts are unknown."""
    options = re.findall(r"^[-*<\[(\d. ]*(a|b|tie)[*>\]). ]*$", reply.lower().rpartition("</think>")[2], re.MULTILINE)
    if len(set(options)) > 1:  # The reply lists the options instead of choosing one.
        return None
    first, last = _find_statements(reply, "verdict|winner|decision|choice|answer")
    # "Answer A" on the first line may be a heading, and "Right." or "None." at the end is not a vote.
    statements = [text for text in first if len(text.rstrip(".")) <= 3] + last
    winners: set[Winner | None] = {parse_verdict(text) for text in statements if re.search(r"\b(a|b|tie)\b", text)}
    winners.discard(None)
    return winners.pop() if len(winners) == 1 else None


def parse_judge_score(reply: str, highest: int) -> float | None:
    """Return the score from 1 to ``highest`` with which a judge's reply begins or ends, or None."""
    first, last = _find_statements(reply, "score|rating")
    pattern = rf"(\d+(?:\.\d+)?)(?: ?/ ?{highest}| out of {highest})?\.?"
    scores = {float(match[1]) for text in (*first, *last) if (match := re.fullmatch(pattern, text))}
    return scores.pop() if len(scores) == 1 and 1 <= min(scores) <= highest else None


def _find_statements(reply: str, keys: str) -> tuple[list[str], list[str]]:
    """Return the first line and the last sentence of a reply.

    Reasoning, Markdown and prefixes such as `Verdict:` are removed. ``keys`` is a regular expression for the words
    of such a prefix, and for the keys to read if the reply is a JSON object.
    """
    text = re.sub(r"```(json)?|[*`#]", "", reply.lower().rpartition("</think>")[2]).strip()
    if not text or "<think>" in text:
        return [], []
    if text.startswith("{"):
        with suppress(ValueError, RecursionError):
            return [], [str(value) for key, value in json.loads(text).items() if re.fullmatch(keys, key)]
    lines = text.splitlines()
    bracketed = re.findall(r"\[\[(.+?)\]\]", lines[-1])
    introduction = r"(?:(?:so|overall|therefore|thus|in conclusion), )?(?:i think (?:that )?)?"
    prefix = rf"\A{introduction}(?:(?:(?:my|the|final|overall) )*(?:{keys})(?: is:?| ?[:=-]) ?)?"
    first, *last = (
        re.sub(prefix, "", part.strip()).strip("\"'[]! ")
        for part in (lines[0], *(bracketed or re.split(r"(?<=[.!]) +", lines[-1])[-1:]))
    )
    return [first], last

"""Parses rows that have two responses and a verdict column."""

from __future__ import annotations

import math
import re
from functools import lru_cache
from typing import Any

from fairlead.data.formats.base import Data, Notes, Parsed, parse_number
from fairlead.data.formats.preferences import build_preference
from fairlead.data.formats.prompts import read_question
from fairlead.data.formats.turns import read_response_turns
from fairlead.data.sources import Dropped, Row, clip
from fairlead.errors import DataError
from fairlead.utils.label_parsing import Winner, normalise, parse_verdict

CHOICE_PROMPTS = "prompt|question|instruction|query|context|history|post|input"
VERDICTS = (
    "better_response_id",
    "choice",
    "preference",
    "preferred",
    "winner",
    "better",
    "best",
    "labels",
    "label",
    "verdict",
    "overall_preference",
    "preference_strength",
)
"""Verdict columns, in order of precedence."""
SIGNED_VERDICTS = ("overall_preference", "preference_strength")
"""HelpSteer's verdict columns. A negative value prefers the first response, and the magnitude is the margin."""
NUMBER = re.compile(r"-?\d+(\.\d+)?")
_STEMS = ("response", "answer", "completion", "output", "generation", "summary", "option", "candidate", "human_ref")
RESPONSE_COLUMNS = tuple(f"{stem}{mark}{end}" for stem in _STEMS for mark in ("_", "") for end in "012ab")
_SIDE = re.compile(rf"({'|'.join(_STEMS)})_?([0-2ab])")
_SCORE_STEMS = ("score", "rating", "reward")
SCORE_COLUMNS = tuple(f"{stem}_{end}" for stem in _SCORE_STEMS for end in "012ab")


@lru_cache(maxsize=1024)
def find_response_columns(names: tuple[str, ...]) -> tuple[str, str] | None:
    """Return the names of the two response columns, such as `response_1` and `response_2`, if there are any."""
    by_stem: dict[str, dict[str, str]] = {}
    for name in names:
        if side := _SIDE.fullmatch(str(name)):
            by_stem.setdefault(side[1], {})[side[2]] = name
    for columns in by_stem.values():
        if tuple(sorted(columns)) in (("0", "1"), ("1", "2"), ("a", "b")):
            first, second = sorted(columns)
            return columns[first], columns[second]
    return None


def is_choice(data: Data) -> bool:
    """Return whether a row has two responses and a verdict column."""
    pair = find_response_columns(tuple(data))
    return (
        pair is not None
        and all(data[name] is not None for name in pair)
        and find_verdict_column(data, pair) is not None
    )


def find_verdict_column(data: Data, pair: tuple[str, str]) -> str | None:
    """Return the name of the verdict column. If each response has a score instead, return the first score column."""
    for name in VERDICTS:
        if name in data:
            return name
    return next((first for first, second in list_score_columns(pair).items() if first in data and second in data), None)


@lru_cache(maxsize=64)
def list_score_columns(pair: tuple[str, str]) -> dict[str, str]:
    """Map each possible score column of the first response to that of the second."""
    return {f"{stem}_{pair[0][-1]}": f"{stem}_{pair[1][-1]}" for stem in _SCORE_STEMS}


def parse_choice(row: Row, notes: Notes) -> Parsed:
    """Parse a pair, with a margin if the verdict has a strength. Raises DataError for an unknown verdict."""
    pair = find_response_columns(tuple(row.data))
    assert pair is not None  # `is_choice` has checked this.
    name = find_verdict_column(row.data, pair)
    if name is None:
        return Dropped("not judged")
    margin = _read_signed_margin(row, name, pair)
    if isinstance(margin, Dropped):
        return margin
    better, worse = (read_response_turns(row, side, notes) for side in (pair if margin < 0 else pair[::-1]))
    prompt = read_question(row, CHOICE_PROMPTS, notes)
    return build_preference(row, prompt, better, worse, None if math.isinf(margin) else abs(margin))


def _read_signed_margin(row: Row, name: str, pair: tuple[str, str]) -> float | Dropped:
    """Return a negative margin if the first response wins, a positive one if the second wins, or a reason to drop.

    The margin is infinite if the verdict has no strength.
    """
    value: Any = row.data[name]
    if value is None or value == "":
        return Dropped("not judged")
    if other := list_score_columns(pair).get(name):
        return parse_number(row, other, row.data.get(other)) - parse_number(row, name, value) or Dropped("tie")
    if name in SIGNED_VERDICTS and NUMBER.fullmatch(normalise(value)):
        return parse_number(row, name, value) or Dropped("tie")
    if winner := read_winner(name, value, pair):
        return {"first": -math.inf, "second": math.inf, "tie": Dropped("tie")}[winner]
    raise DataError(
        f"{row.place}: {name} is {clip(value)}, which names neither {pair[0]} nor {pair[1]}",
        f"write {pair[0]}, {pair[1]} or tie, or map your values with data.labels='{{VALUE: first, VALUE: second}}'",
    )


def read_winner(column: str, value: Any, pair: tuple[str, str]) -> Winner | None:
    """Parse one verdict. `LabelAudit` checks afterwards that the column as a whole supports this reading."""
    marks = pair[0][-1], pair[1][-1]
    if column == "labels" and pair[0] == "human_ref_a":  # SHP writes 1 if the first response is better.
        marks = "1", "0"
    return "tie" if marks == ("1", "2") and normalise(value) == "0" else parse_verdict(value, marks)


def is_alpaca_eval(data: Data) -> bool:
    """Return whether `preference` is a number or missing, as in AlpacaEval. Other verdicts are in the choice format."""
    if data.get("preference") is None:
        return find_verdict_column(data, ("output_1", "output_2")) in (None, "preference")
    return NUMBER.fullmatch(normalise(data["preference"])) is not None

"""Reads the score or the thumb that a row gives to its single response."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from fairlead.data.formats.base import Data, parse_number
from fairlead.data.sources import Row
from fairlead.errors import DataError
from fairlead.utils.label_parsing import parse_label

SCORE_FIELDS = ("score", "rating", "reward", "stars")
"""The columns in which a higher number means a better response."""
THUMB_FIELDS = ("thumbs", "thumb", "thumbs_up")
_RESPONSE_FIELDS = ("response", "completion", "output", "answer", "messages", "conversations", "conversation")
_OTHER_SIGNALS = ("label", "kto_tag", "helpfulness", "attributes", "chosen", "rejected_response", "rejected_messages")


def _find_column(data: Data, names: tuple[str, ...]) -> str | None:
    """Return the first of ``names`` in a row that has one response and no other judgement of it."""
    name = next((name for name in names if name in data), None)
    is_single = (
        name
        and not isinstance(data[name], list)
        and not data.keys().isdisjoint(_RESPONSE_FIELDS)
        and data.keys().isdisjoint(_OTHER_SIGNALS)
    )
    return name if is_single else None


def find_score_column(data: Data) -> str | None:
    return _find_column(data, SCORE_FIELDS)


def read_score(row: Row) -> float | None:
    """Return the score of the row's response, or None if it has none that is a number."""
    name = find_score_column(row.data)
    try:
        return None if name is None else parse_number(row, name, row.data[name])
    except DataError:
        return None


def convert_thumbs(row: Row) -> Row:
    """Rename a column of thumbs to `label`. A score column has thumbs if its value is a word or a boolean."""
    name = _find_column(row.data, THUMB_FIELDS)
    if name is None and (score := find_score_column(row.data)) and parse_label(row.data[score]) is not None:
        name = score if read_score(row) is None else None
    return row if name is None else _replace_by_label(row, name, row.data[name])


def apply_threshold(row: Row, min_score: float) -> Row:
    """Replace the row's score by a label. Raises DataError if the score is not a number."""
    if (name := find_score_column(row.data)) is None:
        return row
    value = row.data[name]
    return _replace_by_label(row, name, None if value is None else parse_number(row, name, value) >= min_score)


def _replace_by_label(row: Row, name: str, label: Any) -> Row:
    return replace(row, data={**{key: value for key, value in row.data.items() if key != name}, "label": label})

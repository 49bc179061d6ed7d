"""Completes a row after `data.columns` has named its fields, so that one mapping is enough to use a column."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import replace

from fairlead.data.formats.base import parse_number
from fairlead.data.sources import Row

_RESPONSE_FIELDS = ("response", "completion", "output", "answer")
_PROMPT_FIELDS = ("prompt", "question", "instruction", "query", "input", "messages", "conversations", "text")


def complete_fields(row: Row, mapped: Collection[str]) -> Row:
    """``mapped`` are the fields that the user has named. Without that, `rank` or `rejected` could mean other things."""
    data = row.data
    if "problem" in data and data.keys().isdisjoint(_PROMPT_FIELDS):
        data = {"prompt": data["problem"], **data}  # A reward function may still ask for `problem`.
    if not mapped:
        return row if data is row.data else replace(row, data=data)

    data = dict(data)
    if "rank" in mapped and "rank" in data:
        rank = data.pop("rank")
        data["score"] = None if rank is None else -parse_number(row, "rank", rank)

    response = next((name for name in _RESPONSE_FIELDS if name in data), None)
    for side, other in (("chosen", "rejected"), ("rejected", "chosen")):
        if side in mapped and other not in data and response is not None:
            data[other] = data.pop(response)
            break
    return replace(row, data=data)

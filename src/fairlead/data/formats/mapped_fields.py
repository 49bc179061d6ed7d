"""Completes a row after `data.columns` has named its fields, so that one mapping is enough to use a column."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import replace
from typing import Any

from fairlead.data.formats.base import Data, parse_number
from fairlead.data.formats.orders import apply_order
from fairlead.data.formats.turns import is_messages
from fairlead.data.sources import Row
from fairlead.errors import DataError

_RESPONSE_FIELDS = ("response", "completion", "output", "answer")
_PROMPT_FIELDS = ("prompt", "question", "instruction", "query", "input", "messages", "conversations", "text")


def complete_fields(row: Row, mapped: Collection[str]) -> Row:
    """``mapped`` are the fields that the user has named. Without that, `rank` or `rejected` could mean other things."""
    data = row.data
    if "problem" in data and data.keys().isdisjoint(_PROMPT_FIELDS):
        data = {"prompt": data["problem"], **data}  # A reward function may still ask for `problem`.
    if not mapped:
        return row if data is row.data else replace(row, data=data)

    data = apply_order(replace(row, data=data), mapped)
    if "context" in mapped and not is_messages(data.get("context")):
        data["context"] = _write_context(row, data)
    if "rank" in mapped and "rank" in data and not isinstance(data["rank"], list):
        rank = data.pop("rank")
        data["score"] = None if rank is None else -parse_number(row, "rank", rank)

    response = next((name for name in _RESPONSE_FIELDS if name in data), None)
    for side, other in (("chosen", "rejected"), ("rejected", "chosen")):
        if side in mapped and other not in data and response is not None:
            data[other] = data.pop(response)
            break
    return replace(row, data=data)


def _write_context(row: Row, data: Data) -> str:
    text = _write_text(data.get("context"))
    if text.strip() and data.keys() <= {"text", "label", "context"}:
        raise DataError(
            f"{row.place}: data.columns names a context, but the row has no prompt or user message to append it to",
            "map the prompt's column too, or put the context into the text yourself",
        )
    return text


def _write_text(value: Any) -> str:
    """Write each item of a list or a mapping on a line. Options get labels only if the data have them."""
    if isinstance(value, Mapping):
        is_labelled = value.keys() == {"label", "text"} and all(isinstance(each, list) for each in value.values())
        items = zip(value["label"], value["text"], strict=False) if is_labelled else value.items()
        return "\n".join(f"{key}: {_write_text(item)}" for key, item in items if item is not None)
    if isinstance(value, list | tuple):
        return "\n".join(map(_write_text, value))
    return "" if value is None else str(value)

"""Appends the column that `data.columns` maps to `context` to a row's prompt, whatever the shape of either."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from fairlead.data.sources import Row
from fairlead.errors import DataError

_PROMPT_FIELDS = ("prompt", "question", "instruction", "query", "messages", "conversations")


def join_context(row: Row) -> Row:
    """Return the row with its context as text, in the field from which the formats add it to the prompt."""
    data = dict(row.data)
    text = _write_text(data.get("context"))
    if not text.strip():
        return row
    name = next((name for name in _PROMPT_FIELDS if data.get(name)), "input")
    prompt = data.get(name)
    if isinstance(prompt, str):
        extra = "input" if name != "input" and isinstance(data.get("input"), str) else "context"
        data[extra] = f"{data[extra]}\n\n{text}" if extra == "input" and data[extra].strip() else text
        return replace(row, data=data)
    turns = list(prompt) if isinstance(prompt, list) else []
    for index, turn in reversed(list(enumerate(turns))):
        if isinstance(turn, Mapping) and turn.get("role") == "user" and isinstance(turn.get("content"), str):
            turns[index] = {**turn, "content": f"{turn['content']}\n\n{text}"}
            return replace(row, data=data | {name: turns})
    raise DataError(
        f"{row.place}: data.columns names a context, but the row has no prompt or user message to append it to",
        "map the prompt's column too, or put the context into the text yourself",
    )


def _write_text(value: Any) -> str:
    """Write each item of a list or a mapping on a line. Options get labels only if the data have them."""
    if isinstance(value, Mapping):
        is_labelled = value.keys() == {"label", "text"} and all(isinstance(each, list) for each in value.values())
        items = zip(value["label"], value["text"], strict=False) if is_labelled else value.items()
        return "\n".join(f"{key}: {_write_text(item)}" for key, item in items if item is not None)
    if isinstance(value, list | tuple):
        return "\n".join(map(_write_text, value))
    return "" if value is None else str(value)

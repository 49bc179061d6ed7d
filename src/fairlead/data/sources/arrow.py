"""Removes the nulls with which Arrow pads tool calls and tool descriptions.

Arrow gives all objects in a column the same fields, so each call receives the arguments of every other tool as
nulls. A real null argument is indistinguishable from this padding, and is preserved only if the arguments are stored
as a JSON string.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

TOOL_FIELDS = ("tools", "tool_calls", "function_call")


def remove_arrow_padding(row: Mapping[str, Any]) -> dict[str, Any]:
    cleaned = dict(row)
    for name, value in row.items():
        if name in TOOL_FIELDS:
            cleaned[name] = _drop_nulls(value)
        elif type(value) in (list, dict):
            cleaned[name] = _clean_nested(value)
    return cleaned


def _clean_nested(value: Any) -> Any:
    if isinstance(value, dict):
        return remove_arrow_padding(value)
    has_calls = value and isinstance(value[0], dict) and not value[0].keys().isdisjoint(TOOL_FIELDS)
    return [item and remove_arrow_padding(item) for item in value] if has_calls else value


def _drop_nulls(value: Any) -> Any:
    if isinstance(value, dict):
        return {name: _drop_nulls(inner) for name, inner in value.items() if inner is not None}
    return [_drop_nulls(item) for item in value] if isinstance(value, list) else value

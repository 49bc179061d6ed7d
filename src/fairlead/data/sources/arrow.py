"""Removes the nulls with which Arrow pads tool calls and tool descriptions.

Arrow gives all objects in a column the same fields, so each call receives the arguments of every other tool as
nulls. A null is kept if the tool's schema requires that argument. An optional argument that is really null is
indistinguishable from the padding, and is preserved only if the arguments are stored as a JSON string.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from contextlib import suppress
from types import MappingProxyType
from typing import Any

TOOL_FIELDS = ("tools", "tool_calls", "function_call")
Schemas = Mapping[str, Any]
"""The JSON schema of each tool's arguments, by the tool's name."""


def remove_arrow_padding(row: Mapping[str, Any], schemas: Schemas = MappingProxyType({})) -> dict[str, Any]:
    if tools := row.get("tools"):
        schemas = _read_schemas(tools)
    cleaned = dict(row)
    for name, value in row.items():
        if name in TOOL_FIELDS:
            cleaned[name] = _clean_calls(value, schemas)
        elif type(value) in (list, dict):
            cleaned[name] = _clean_nested(value, schemas)
    return cleaned


def _read_schemas(tools: Any) -> Schemas:
    with suppress(ValueError, TypeError, AttributeError, RecursionError):  # The row's parser reports invalid tools.
        listed = json.loads(tools) if isinstance(tools, str) else tools
        functions = [tool.get("function") or tool for tool in listed]
        return {each.get("name"): each.get("parameters") for each in functions}
    return {}


def _clean_nested(value: Any, schemas: Schemas) -> Any:
    if isinstance(value, dict):
        return remove_arrow_padding(value, schemas)
    has_calls = value and isinstance(value[0], dict) and not value[0].keys().isdisjoint(TOOL_FIELDS)
    return [item and remove_arrow_padding(item, schemas) for item in value] if has_calls else value


def _clean_calls(value: Any, schemas: Schemas) -> Any:
    if isinstance(value, list):
        return [_clean_calls(item, schemas) for item in value]
    if not isinstance(value, dict):
        return value
    schema = schemas.get(str(value.get("name")))
    return {
        name: _drop_nulls(inner, schema) if name == "arguments" else _clean_calls(inner, schemas)
        for name, inner in value.items()
        if inner is not None
    }


def _drop_nulls(value: Any, schema: Any) -> Any:
    if isinstance(value, list):
        return [_drop_nulls(item, _get(schema, "items")) for item in value]
    if not isinstance(value, dict):
        return value
    required = _get(schema, "required")
    return {
        name: _drop_nulls(inner, _get(_get(schema, "properties"), name))
        for name, inner in value.items()
        if inner is not None or (isinstance(required, list) and name in required)
    }


def _get(schema: Any, key: str) -> Any:
    return schema.get(key) if isinstance(schema, dict) else None

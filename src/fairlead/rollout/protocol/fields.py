"""Checks the fields of a request, and defines the error that refuses one."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any

from fairlead.utils.server_guard import require_few_values

MAX_DEPTH = 200
"""Chat templates and JSON encoders recurse into the tools and the arguments of a request."""


class RequestError(Exception):
    """A request that gets HTTP 400. If it has reached a limit of its episode, the ``code`` is the episode's ending."""

    def __init__(self, message: str, code: str | None = None) -> None:
        super().__init__(message)
        self.code = code


def read_options(body: bytes) -> dict[str, Any]:
    """Return the fields of a request that are not null."""
    try:
        fields = parse_json(body)
    except ValueError as error:
        raise RequestError(f"the request body is not valid JSON: {error}") from error
    return read_object(fields, "the request body")


def parse_json(text: bytes) -> Any:
    """Raises ValueError if the text is not JSON, has too many values or is nested too deeply."""
    require_few_values(text)
    too_deep = ValueError(f"it is nested more than {MAX_DEPTH} levels deep")
    try:
        # A tokenizer refuses half of a surrogate pair, which JSON allows.
        value = json.loads(json.dumps(json.loads(text), ensure_ascii=False).encode("utf-8", "replace"))
    except RecursionError:
        raise too_deep from None

    level: list[Any] = [[value]]
    for _ in range(MAX_DEPTH + 1):
        children = (child for each in level for child in (each.values() if isinstance(each, dict) else each))
        if not (level := [child for child in children if isinstance(child, dict | list)]):
            return value
    raise too_deep


def read_object(value: Any, name: str) -> dict[str, Any]:
    """Return the fields of a JSON object that are not null."""
    if not isinstance(value, dict):
        raise RequestError(f"{name} must be a JSON object, got {quote(value)}")
    return {key: each for key, each in value.items() if each is not None}


def read_objects(value: Any, name: str) -> list[dict[str, Any]]:
    if not isinstance(value, list) or not all(isinstance(item, dict) for item in value):
        raise RequestError(f"{name} must consist of JSON objects, got {quote(value)}")
    return value


def read_count(options: Mapping[str, Any], name: str) -> int | None:
    value = options.get(name)
    if value is not None and (type(value) is not int or value < 1):
        raise RequestError(f"{name} must be a positive integer, got {quote(value)}")
    return value


def require_range(value: Any, name: str, low: float, high: float, *, is_integer: bool = False) -> None:
    if type(value) not in ((int,) if is_integer else (int, float)) or not low <= value <= high:
        kind = "an integer" if is_integer else "a number"
        raise RequestError(f"{name} must be {kind} from {low} to {high}, got {quote(value)}")


def quote(value: Any) -> str:
    return f"{json.dumps(value):.80}"

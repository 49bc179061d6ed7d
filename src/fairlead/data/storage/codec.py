"""Encodes records and tokens as JSON for the data cache. Unlike a pickle, a changed file cannot run code.

A value for which JSON has no exact type becomes an object with one key, the name of its type.
"""

from __future__ import annotations

import json
from base64 import b64decode, b64encode
from collections.abc import Callable
from dataclasses import fields
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from typing import Any, get_args

from fairlead.data.rendering.trees import Tree
from fairlead.types import Record

Converters = tuple[Callable[[Any], Any], Callable[[Any], Any]]
"""A function that turns a value into a simpler one, and its inverse."""


def _build_record_converters(record: type[Any]) -> Converters:
    names = [field.name for field in fields(record)]
    return lambda value: [getattr(value, name) for name in names], lambda values: record(*values)


_SCALARS = frozenset({str, int, float, bool, type(None)})
_CONVERTERS: dict[type[Any], Converters] = {
    tuple: (list, tuple),
    dict: (lambda value: [[key, item] for key, item in value.items()], dict),
    bytes: (lambda value: b64encode(value).decode(), b64decode),
    Decimal: (str, Decimal),
    timedelta: (lambda value: [value.days, value.seconds, value.microseconds], lambda values: timedelta(*values)),
    Tree: (Tree.to_bytes, Tree.from_bytes),
    **{kind: (kind.isoformat, kind.fromisoformat) for kind in (date, datetime, time)},
    **{record: _build_record_converters(record) for record in get_args(Record)},
}
_BUILDERS = {kind.__name__: build for kind, (_, build) in _CONVERTERS.items()}


def _simplify(value: Any) -> Any:
    kind: type[Any] = value.__class__
    if kind in _SCALARS:
        return value
    if kind is list:
        return [_simplify(item) for item in value]
    if kind not in _CONVERTERS:
        raise TypeError(f"a value of type {kind.__name__} cannot be stored")
    return {kind.__name__: _simplify(_CONVERTERS[kind][0](value))}


def _restore(tagged: dict[str, Any]) -> Any:
    ((name, content),) = tagged.items()
    return _BUILDERS[name](content)


_ENCODER = json.JSONEncoder(ensure_ascii=False, check_circular=False, separators=(",", ":"))
_DECODER = json.JSONDecoder(object_hook=_restore)


def encode_value(value: Any) -> bytes:
    """Encode a value. Raises TypeError if it contains a type that `decode_value` could not restore."""
    return _ENCODER.encode(_simplify(value)).encode("utf-8", "surrogatepass")


def decode_value(blob: bytes) -> Any:
    return _DECODER.decode(blob.decode("utf-8", "surrogatepass"))

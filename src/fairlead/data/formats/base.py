"""Reads typed values from a row, for all formats."""

from __future__ import annotations

import ast
import json
import math
import re
import unicodedata
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from functools import lru_cache
from typing import Any

from fairlead.data.sources import Dropped, Row, clip
from fairlead.errors import DataError
from fairlead.images import rows as images
from fairlead.types import Demonstration, Labelled, Preference, Prompt, Ranking, Record, Text
from fairlead.utils.label_parsing import parse_label

RecordType = type[Text] | type[Demonstration] | type[Preference] | type[Ranking] | type[Labelled] | type[Prompt]
Notes = Counter[str]
Parsed = Record | list[Record] | Dropped
Parser = Callable[[Row, Notes], Parsed]
Data = Mapping[str, Any]

_WORD_BOUNDARY = re.compile(r"(?<=[a-z0-9])(?=[A-Z])|[\s\x00-/:-@\[-`{-\x7f\u200b-\u2015\ufeff]+")
"""A change of case, or ASCII punctuation, dashes and spaces. `\\W` would also match the vowels of Thai or Hindi."""
_COMMA = re.compile(r"\A(-?\d+),(\d+)\Z")
_NUMPY_ARRAY = re.compile(r"array\((\[.*?\]), dtype=object\)", re.DOTALL)
_MISSING_COMMA = re.compile(r"\}\s*\n\s*\{")
_METADATA = re.compile(
    r"(?:\w+_)?(?:ids?|index|uuid|url|source|dataset|split|date|time|timestamp|model|models|judge|author|annotator|"
    r"licen[cs]e|category|topic|subject|domain|lang|language|tags?|type|meta|metadata|info|scores?|ratings?|by)"
    r"|comments?|notes?|unstripped|reasoning|final_answer|columns|prompt_fields|column_\d+|unnamed_\d+"
)
ALPACA_EXTRAS = ("input", "context", "history")
PROMPT_EXTRAS = ("system", "system_prompt", "tools")
"""Columns that become part of the prompt in every format."""
UNSUPPORTED_MEDIA = ("audio", "audios", "video", "videos")
MEDIA = (*images.COLUMNS, *UNSUPPORTED_MEDIA)


class WrittenResponses(str):
    """The first of the responses that several annotators wrote. A demonstration is made of each of the ``texts``."""

    texts: list[str]

    @classmethod
    def of(cls, texts: list[str]) -> WrittenResponses:
        responses = cls(texts[0])
        responses.texts = texts
        return responses


def find_field(data: Data, names: str) -> str:
    """Return the first name in ``a|b|c`` that has a value in the row, or the last name if none has."""
    options = names.split("|")
    return next((name for name in options if data.get(name) is not None), options[-1])


def to_snake_case(name: str) -> str:
    """Convert a column name to snake case: `Chosen Response` and `chosenResponse` become `chosen_response`."""
    return _convert_name(str(name))


@lru_cache(maxsize=4096)
def _convert_name(name: str) -> str:
    text = unicodedata.normalize("NFKC", name).strip()
    return _WORD_BOUNDARY.sub("_", text).lower().strip("_") or text


def is_metadata(name: str) -> bool:
    """Return whether a column's name says that it describes a row, as `id` and `source` do."""
    return _METADATA.fullmatch(re.sub(r"\W+", "_", str(name).lower())) is not None


def read_string(row: Row, names: str, *, default: str | None = None) -> str:
    """Return the first of the fields ``names`` as text. Numbers are converted."""
    name = find_field(row.data, names)
    value = row.data.get(name, default)
    if isinstance(value, int | float) and not isinstance(value, bool):
        return str(value)
    if not isinstance(value, str):
        raise build_type_error(row, name, "text", value)
    return value


def read_strings(row: Row, name: str) -> list[str]:
    """Return a field that must be a list of strings."""
    value = row.data.get(name)
    if not isinstance(value, list) or not all(isinstance(item, str) for item in value):
        raise build_type_error(row, name, "a list of texts", value)
    return value


def parse_number(row: Row, name: str, value: object) -> float:
    """Return ``value`` as a finite float. Text from a table cell is accepted, also with a decimal comma."""
    if isinstance(value, str):
        with suppress(ValueError):
            value = float(_COMMA.sub(r"\1.\2", value.strip()))
    if isinstance(value, bool) or not isinstance(value, int | float) or not math.isfinite(value):
        raise DataError(f"{row.place}: {name} must be a number, got {value!r}", "correct the value, or remove the row")
    return float(value)


def parse_boolean_label(value: object) -> bool | None:
    """Return True for a good label (1, yes, thumbs up ...), False for a bad one and None for an unknown one."""
    return parse_label(value)


def is_list_of(value: object, *kinds: type) -> bool:
    return isinstance(value, list | tuple) and all(isinstance(item, kinds) for item in value)


def build_type_error(row: Row, name: str, wanted: str, value: object) -> DataError:
    """Return the error for a field of the wrong type. ``wanted`` describes the expected type."""
    return DataError(f"{row.place}: {name} must be {wanted}, got {type(value).__name__} {clip(value)}")


def parse_literal(text: str) -> Any:
    """Parse a value that was written as JSON, or as Python or NumPy print it. Return None if that fails."""

    def list_attempts() -> Iterator[tuple[Callable[[str], Any], str]]:
        yield json.loads, text
        yield ast.literal_eval, text
        yield ast.literal_eval, _MISSING_COMMA.sub("}, {", _NUMPY_ARRAY.sub(r"\1", text))

    for parse, source in list_attempts():
        with suppress(ValueError, TypeError, SyntaxError, RecursionError, MemoryError):
            return parse(source)
    return None

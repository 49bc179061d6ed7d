"""Reads JSONL, JSON arrays, concatenated JSON objects and LMFlow's object of instances."""

from __future__ import annotations

import io
import json
import re
from collections import Counter
from collections.abc import Iterator
from itertools import chain
from pathlib import PurePath
from typing import Any, cast

from fairlead.data.sources.decoding import decode_json
from fairlead.data.sources.files import get_format_suffix
from fairlead.data.sources.limits import MAX_EXPANDED_BYTES, limit_chunks, split_lines
from fairlead.data.sources.rows import Row, check_row_size, clip
from fairlead.errors import DataError

_SPACE = re.compile(r"[ \t\r\n]*")
_DECODER = json.JSONDecoder(strict=False)
"""A decoder that accepts unescaped control characters in strings."""


def json_rows(file: io.BufferedReader, name: str, notes: Counter[str]) -> Iterator[Row]:
    r"""Yield the rows of a JSON file. JSONL is streamed; arrays and multi-line objects are loaded into memory.

    Only ``\n`` ends a line, so U+0085 and U+2028 inside a string are preserved. Blank lines are skipped. An object
    ``{"type": ..., "instances": [...]}``, with or without the type, yields one row per instance. NUL characters are
    kept and counted in ``notes``.

    Raises DataError for invalid Unicode or JSON, and for a row that is not an object or contains a lone surrogate.
    """
    pieces = decode_json(file, name)
    head = next(pieces, "")
    pieces = chain([head], pieces)
    if _is_jsonl(head, get_format_suffix(PurePath(name)).lower() in (".jsonl", ".ndjson")):
        yield from _read_lines(split_lines(pieces, name), name, notes)
        return

    is_compressed = not isinstance(file.raw, io.FileIO)
    text = "".join(limit_chunks(pieces, name, '"', MAX_EXPANDED_BYTES if is_compressed else None))
    start = _skip_space(text, 0)
    if text.startswith("[", start):
        yield from _read_array(name, text, start + 1, notes)
    else:
        yield from _read_objects(name, text, start, notes)


def _is_jsonl(head: str, is_named_lines: bool) -> bool:
    """Return whether the file is JSONL, judging by its first line.

    A JSONL file name is trusted unless the file begins with an array or with an object that continues on the next
    line.
    """
    first_line, newline, _ = head.lstrip().partition("\n")
    if first_line.startswith("["):
        return False
    if not newline:  # The line may be longer than the head.
        return is_named_lines
    try:
        return isinstance(json.loads(first_line.rstrip().removesuffix(",")), dict)
    except json.JSONDecodeError as error:
        return is_named_lines and error.pos < len(error.doc)
    except (ValueError, RecursionError):
        return is_named_lines


def _read_lines(lines: Iterator[str], name: str, notes: Counter[str]) -> Iterator[Row]:
    for number, line in enumerate(lines, start=1):
        source = line.strip(" \t\r\n")
        if not source:
            continue
        value, end = _parse(source, 0, name, number)
        # Lines that were copied from an array end in a comma.
        if (rest := source[end:].strip()) not in ("", ","):
            raise DataError(f"{name}:{number}: there is text after the row: {clip(rest)}", "write one row per line")
        yield from _build_rows(value, source, f"{name}:{number}", notes)


def _read_objects(name: str, text: str, position: int, notes: Counter[str]) -> Iterator[Row]:
    line = 1
    counted = 0
    while position < len(text):
        line = line + text.count("\n", counted, position)
        counted = position
        value, end = _parse(text, position, name, line)
        yield from _build_rows(value, text[position:end], f"{name}:{line}", notes)
        position = _skip_space(text, end)
        if text.startswith(",", position):
            position = _skip_space(text, position + 1)


def _read_array(name: str, text: str, position: int, notes: Counter[str]) -> Iterator[Row]:
    line = 1
    counted = 0
    while True:
        position = _skip_space(text, position)
        line = line + text.count("\n", counted, position)
        counted = position
        if text.startswith("]", position):
            break
        value, end = _parse(text, position, name, line)
        yield from _build_rows(value, text[position:end], f"{name}:{line}", notes)
        position = _skip_space(text, end)
        if text.startswith(",", position):
            position += 1
        elif not text.startswith("]", position):
            raise DataError(
                f"{name}:{line}: expected ',' or ']' after this row, got {clip(text[position : position + 80])}",
                "the file may be truncated",
            )
    if rest := text[position + 1 :].strip():
        raise DataError(f"{name}: there is text after the end of the array: {clip(rest)}", "remove it")


def _skip_space(text: str, position: int) -> int:
    match = _SPACE.match(text, position)
    assert match is not None
    return match.end()


def _parse(text: str, start: int, name: str, line: int) -> tuple[object, int]:
    """Parse the value that begins at index ``start``, which is on ``line``. Return the value and its end index."""
    try:
        return _DECODER.raw_decode(text, start)
    except (ValueError, RecursionError) as error:
        raise _build_syntax_error(error, text, start, name, line) from error


def _build_syntax_error(error: Exception, text: str, start: int, name: str, line: int) -> DataError:
    if isinstance(error, RecursionError):
        return DataError(
            f"{name}:{line}: the row is nested too deeply to be parsed",
            "remove the deeply nested column",
        )
    reason = str(error)
    if isinstance(error, json.JSONDecodeError):
        line += text.count("\n", start, error.pos)
        rest = text[error.pos : error.pos + 80].strip()
        reason = f"{error.msg} at {clip(rest)}" if rest else f"{error.msg} at the end of the text"
    return DataError(
        f"{name}:{line}: invalid JSON: {reason}",
        "fix or remove the row; a full disk often truncates the last one",
    )


def _build_rows(value: object, source: str, place: str, notes: Counter[str]) -> Iterator[Row]:
    """Yield ``value`` as one row, or one row per instance if it is an LMFlow object."""
    check_row_size(len(source), place)
    row = _require_object(value, source, place)
    if "\\ud" in source or "\\uD" in source:
        _reject_lone_surrogates(row, place)
    if ("\\u0000" in source or "\0" in source) and _contains_nul(row):
        notes["rows with NUL characters, kept"] += 1
    kind = row.get("type")
    instances = row.get("instances")
    if isinstance(instances, list) and (isinstance(kind, str) or row.keys() == {"instances"}):
        for number, instance in enumerate(cast(list[object], instances), start=1):
            instance_place = f"{place} instance {number}"
            yield Row(
                _require_object(instance, instance, instance_place),
                instance_place,
                kind if isinstance(kind, str) else None,
            )
    else:
        yield Row(row, place)


def _require_object(value: object, source: object, place: str) -> dict[str, Any]:
    if not isinstance(value, dict):
        raise DataError(
            f"{place}: expected a JSON object, got {type(value).__name__} {clip(source)}",
            'a row looks like {"prompt": "...", "response": "..."}',
        )
    return cast("dict[str, Any]", value)


def _reject_lone_surrogates(row: dict[str, Any], place: str) -> None:
    try:
        json.dumps(row, ensure_ascii=False).encode()
    except UnicodeEncodeError as error:
        raise DataError(
            f"{place}: the row contains a lone surrogate, {error.object[error.start]!a}, which is not valid text",
            "a string was truncated in the middle of a character; replace the escape with \\ufffd",
        ) from error


def _contains_nul(value: object) -> bool:
    if isinstance(value, dict):
        return any(map(_contains_nul, value)) or any(map(_contains_nul, value.values()))
    return any(map(_contains_nul, value)) if isinstance(value, list) else isinstance(value, str) and "\0" in value

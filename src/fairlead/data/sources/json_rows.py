"""Reads JSONL, JSON arrays, concatenated JSON objects and LMFlow's object of instances."""

from __future__ import annotations

import io
import json
import re
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from pathlib import PurePath
from typing import Any, cast

from fairlead.data.sources.code_pages import detect_code_page
from fairlead.data.sources.files import get_format_suffix
from fairlead.data.sources.limits import MAX_ROW_BYTES, build_size_error, iter_lines, read_rest
from fairlead.data.sources.rows import Row, check_row_size, clip
from fairlead.errors import DataError

_SPACE = re.compile(r"[ \t\r\n]*")
_BOM = b"\xef\xbb\xbf"
_UTF16 = (b"\xff\xfe", b"\xfe\xff")
_TRAILING_COMMA_NOTE = "trailing comma after a row ignored"
_STRICT = json.JSONDecoder()
_LENIENT = json.JSONDecoder(strict=False)
"""A decoder that accepts unescaped control characters in strings."""


def json_rows(file: io.BufferedReader, name: str, notes: Counter[str]) -> Iterator[Row]:
    r"""Yield the rows of a JSON file. JSONL is streamed; arrays and multi-line objects are loaded into memory.

    Only ``\n`` ends a line, so U+0085 and U+2028 inside a string are preserved. Blank lines are skipped. An object
    ``{"type": ..., "instances": [...]}``, with or without the type, yields one row per instance. NUL characters are
    kept and counted in ``notes``.

    Raises DataError for invalid UTF-8 or JSON, and for a row that is not an object or contains a lone surrogate.
    """
    if file.peek(2).startswith(_UTF16):
        yield from _read_document(_decode(read_rest(file, name, b'"'), name), name, notes)
        return
    head = b""
    while not head.strip(b" \t\r\n" + _BOM) and len(head) < MAX_ROW_BYTES and (line := file.readline(MAX_ROW_BYTES)):
        head += line
    if len(head) >= MAX_ROW_BYTES and not (head.lstrip(_BOM).lstrip().startswith(b"[") and b"}" in head):
        raise build_size_error(f"{name}:1")
    if _is_jsonl(head, get_format_suffix(PurePath(name)).lower() in (".jsonl", ".ndjson")):
        yield from _read_lines(io.BytesIO(head), file, name, notes)
    else:
        yield from _read_document(_decode(head + read_rest(file, name, b'"'), name), name, notes)


def _is_jsonl(head: bytes, is_named_lines: bool) -> bool:
    """Return whether the file is JSONL, judging by its first line.

    A JSONL file name is trusted unless the file begins with an array or with an object that continues on the next
    line.
    """
    text = head.removeprefix(_BOM).strip(b" \t\r\n").removesuffix(b",")
    if text.startswith(b"["):
        return False
    try:
        return isinstance(json.loads(text), dict)
    except json.JSONDecodeError as error:
        return is_named_lines and error.pos < len(error.doc)
    except (ValueError, RecursionError):
        return is_named_lines


def _read_lines(head: io.BytesIO, file: io.BufferedReader, name: str, notes: Counter[str]) -> Iterator[Row]:
    number = 0
    offset = 0
    for part in (head, iter_lines(file, name, head.getvalue().count(b"\n") + 1)):
        for data in part:
            number += 1
            line = _decode(data, name, line=number, offset=offset)
            offset += len(data)
            if line.strip(" \t\r\n"):
                line = line.rstrip("\r\n")
                if line.rstrip().endswith(","):
                    notes[_TRAILING_COMMA_NOTE] += 1
                    line = line.rstrip()[:-1]
                value, _ = _parse(line, 0, name, number, notes, is_whole=True)
                yield from _build_rows(value, line, f"{name}:{number}", notes)


def _read_document(text: str, name: str, notes: Counter[str]) -> Iterator[Row]:
    start = _skip_space(text, 0)
    if text.startswith("[", start):
        yield from _read_array(name, text, start + 1, notes)
    line = 1
    counted = 0
    while not text.startswith("[", start) and start < len(text):
        line = line + text.count("\n", counted, start)
        counted = start
        value, end = _parse(text, start, name, line, notes)
        yield from _build_rows(value, text[start:end], f"{name}:{line}", notes)
        start = _skip_space(text, end)
        if text.startswith(",", start):
            notes[_TRAILING_COMMA_NOTE] += 1
            start = _skip_space(text, start + 1)


def _read_array(name: str, text: str, position: int, notes: Counter[str]) -> Iterator[Row]:
    line = 1
    counted = 0
    while True:
        position = _skip_space(text, position)
        line = line + text.count("\n", counted, position)
        counted = position
        if text.startswith("]", position):
            break
        value, end = _parse(text, position, name, line, notes)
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


def _decode(data: bytes, name: str, *, line: int = 1, offset: int = 0) -> str:
    """Decode UTF-8 data that begins at ``line`` and at byte ``offset`` of the file."""
    if offset == 0 and data.startswith(_UTF16):
        with suppress(UnicodeDecodeError):
            return data.decode("utf-16")
    if offset == 0:
        bom = len(_BOM) if data.startswith(_BOM) else 0
        data = data[bom:]
        offset = bom
    try:
        return data.decode()
    except UnicodeDecodeError as error:
        line += data.count(b"\n", 0, error.start)
        byte = f"byte {data[error.start]:#04x} at offset {offset + error.start}"
        context = data[max(0, error.start - 1000) : error.start + 10_000]
        likely = "UTF-16" if data.startswith(_UTF16) else detect_code_page(context, f"{name}:{line}")
        likely = likely.replace("cp125", "windows-125")
        raise DataError(
            f"{name}:{line}: {byte} is not UTF-8",
            f"convert the file, for example: iconv -f {likely.upper()} -t UTF-8 {PurePath(name).name} > converted",
        ) from error


def _parse(
    text: str, start: int, name: str, line: int, notes: Counter[str], *, is_whole: bool = False
) -> tuple[object, int]:
    """Parse the value that begins at index ``start``, which is on ``line``. Return the value and its end index."""
    try:
        return (_STRICT.decode(text), len(text)) if is_whole else _STRICT.raw_decode(text, start)
    except (ValueError, RecursionError) as error:
        if "control character" not in str(error):
            raise _build_syntax_error(error, text, start, name, line) from error
        try:
            value = (_LENIENT.decode(text), len(text)) if is_whole else _LENIENT.raw_decode(text, start)
        except (ValueError, RecursionError):
            raise _build_syntax_error(error, text, start, name, line) from error
        notes["rows with raw control characters in JSON strings, kept"] += 1
        return value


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

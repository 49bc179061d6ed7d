"""Reads the rows of an XML table in a dump. Each row is parsed alone, so that an invalid one can be skipped."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path
from typing import Literal

from lxml import etree  # pyright: ignore[reportAttributeAccessIssue]  (lxml ships no types)

from fairlead.data.sources import Counts
from fairlead.data.sources.files import open_bytes
from fairlead.errors import DataError

Attributes = dict[str, str]

_ROW = b"<row "
_BLOCK_BYTES = 4 << 20
_HEAD = re.compile(
    rb"(?:\xef\xbb\xbf)?\s*(?:<\?xml[^>]*\?>)?(?:\s|<!--.*?-->)*<(\w+)\s*(/>|>\s*</\1\s*>|>)\s*", re.DOTALL
)
_FORBIDDEN = bytes(set(range(32)) - set(b"\t\n\r"))
_REFERENCE = re.compile(rb"&#(?:x([0-9A-Fa-f]{1,8})|([0-9]{1,10}));")
_PARSER = etree.XMLParser(resolve_entities=False, huge_tree=True, no_network=True)


def read_table(path: Path, root: str, counts: Counts, on_error: Literal["stop", "skip"]) -> Iterator[Attributes]:
    """Yield the attributes of each row, and count the rows that were read or dropped.

    Invalid XML raises DataError with its line number. If ``on_error`` is "skip", it is counted and skipped up to the
    next row instead. A file that does not begin with the ``root`` element is always an error.
    """
    name = f"{path.parent.name}/{path.name}"
    closing_tag = f"</{root}>".encode()
    pieces = _split_at_rows(path)

    beginning = next(pieces)
    head = _HEAD.fullmatch(beginning)
    if not head or head[1].decode() != root:
        raise _make_xml_error(path, 1, f"it does not begin with <{root}>")
    is_closed = head[2] != b">"
    line = 1 + beginning.count(b"\n")

    for piece in pieces:
        content = piece.rstrip()
        is_closed = content.endswith(closing_tag)
        try:
            rows = _parse(content.removesuffix(closing_tag), counts)
        except etree.XMLSyntaxError as error:
            if on_error == "stop":
                raise _make_xml_error(path, line + (error.lineno or 1) - 1, error.msg or "broken") from error
            rows = []
            counts.read += 1
            counts.dropped["broken XML"] += 1
            counts.notes[f"broken XML in {name}"] += 1
        counts.read += len(rows)
        line += piece.count(b"\n")
        yield from rows

    if not is_closed:
        if on_error == "stop":
            raise _make_xml_error(path, line, f"it ends without </{root}>")
        counts.notes[f"{name} is cut off"] += 1


def _split_at_rows(path: Path) -> Iterator[bytes]:
    """Yield what precedes the first row, and then the bytes after each ``<row ``."""
    rest = b""
    with open_bytes(path) as file:
        while block := file.read(_BLOCK_BYTES):
            *complete, rest = (rest + block).split(_ROW)
            yield from complete
    yield rest


def _parse(data: bytes, counts: Counts) -> list[Attributes]:
    table = b"<rows>" + _ROW + data + b"</rows>"
    try:
        return _parse_table(table)
    except etree.XMLSyntaxError:
        # Published dumps contain control characters that users have typed.
        repaired = _REFERENCE.sub(_drop_illegal_reference, table.translate(None, _FORBIDDEN))
        if repaired == table:
            raise
    rows = _parse_table(repaired)
    counts.notes["row with characters that XML forbids, which were removed"] += 1
    return rows


def _parse_table(table: bytes) -> list[Attributes]:
    return [dict(row.attrib) for row in etree.fromstring(table, _PARSER) if row.tag == "row"]


def _drop_illegal_reference(reference: re.Match[bytes]) -> bytes:
    """Return the character reference, or nothing if XML 1.0 (production 2) forbids the character."""
    code = int(reference[1], 16) if reference[1] else int(reference[2])
    legal = code in (9, 10, 13) or 0x20 <= code <= 0xD7FF or 0xE000 <= code <= 0xFFFD or 0x10000 <= code <= 0x10FFFF
    return reference[0] if legal else b""


def _make_xml_error(path: Path, line: int, reason: str) -> DataError:
    return DataError(
        f"{path}:{line}: not valid XML for a data dump: {reason}",
        "the file may be truncated, so unpack it again; or set on_error=skip to skip the invalid rows",
    )

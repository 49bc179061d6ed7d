"""Reads the rows of an XML table in a dump.

Rows in Stack Exchange's usual format are read by a fast parser, and all others by lxml.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from typing import Literal

from lxml import etree  # pyright: ignore[reportAttributeAccessIssue]  (lxml ships no types)

from fairlead.data.sources import Counts
from fairlead.errors import DataError

from .dump import ROW, ByteRange

Attributes = dict[str, str]

_BLOCK = 4 << 20
_HEAD = re.compile(
    rb"(?:\xef\xbb\xbf)?\s*(?:<\?xml[^>]*\?>)?(?:\s|<!--.*?-->)*<(\w+)\s*(/>|>\s*</\1\s*>|>)\s*", re.DOTALL
)
_END = re.compile(rb"\s*/>\s*")
_ROW_END = re.compile(rb'"\s*/>')
_NAME = re.compile(rb" ([A-Za-z_][\w.-]*)=")
_CONTROL = bytes(range(32))
_FORBIDDEN = bytes(set(_CONTROL) - set(b"\t\n\r"))
_UNCOMMON_ENTITY = re.compile(r"&(?!(?:lt|gt|amp|quot|apos|#xA|#xD|#x9|#10|#13|#9);)")
_REFERENCE = re.compile(rb"&#(?:x([0-9A-Fa-f]{1,8})|([0-9]{1,10}));")
_names: dict[bytes, str] = {}


@dataclass(frozen=True, slots=True)
class _Piece:
    """The bytes between one ``<row `` (excluded) and the next, or the header before the first row."""

    offset: int
    data: bytes
    is_head: bool


def read_table(
    stretch: ByteRange, root: str, counts: Counts, on_error: Literal["stop", "skip"]
) -> Iterator[Attributes]:
    """Yield the attributes of each row in a byte range, and count the rows that were read or dropped.

    Invalid XML raises DataError with its line number. If ``on_error`` is "skip", it is counted and skipped up to the
    next row instead. A file that does not begin with the ``root`` element is always an error.
    """
    name = f"{stretch.path.parent.name}/{stretch.path.name}"
    closing = re.compile(rb"</%s\s*>\s*\Z" % root.encode())
    is_closed = False
    for piece in _read_pieces(stretch):
        if piece.is_head:
            head = _HEAD.fullmatch(piece.data)
            if not head or head[1].decode() != root:
                raise _make_xml_error(stretch, piece.offset, f"it does not begin with <{root}>")
            is_closed = head[2] != b">"
            continue
        end = closing.search(piece.data, len(piece.data) - 64 if len(piece.data) > 64 else 0)
        is_closed = end is not None
        data = piece.data[: end.start()] if end else piece.data
        try:
            rows = _parse(data, counts)
        except etree.XMLSyntaxError as error:
            if on_error == "stop":
                raise _make_xml_error(stretch, piece.offset, error.msg or "broken", error.lineno or 1) from error
            counts.read += 1
            counts.dropped["broken XML"] += 1
            counts.notes[f"broken XML in {name}"] += 1
            rows = _recover_first_row(data, counts)
        counts.read += len(rows)
        yield from rows
    if stretch.is_last and not is_closed:
        if on_error == "stop":
            raise _make_xml_error(stretch, stretch.end, f"it ends without </{root}>")
        counts.notes[f"{name} is cut off"] += 1


def _read_pieces(stretch: ByteRange) -> Iterator[_Piece]:
    with stretch.path.open("rb") as file:
        file.seek(stretch.start)
        offset = stretch.start
        remaining = stretch.end - stretch.start
        buffer = list[bytes]()
        is_head = stretch.start == 0
        if not is_head:
            remaining -= len(file.read(len(ROW)))
        tail = b""
        while remaining > 0 and (block := file.read(min(_BLOCK, remaining))):
            remaining -= len(block)
            *complete, last = (tail + block).split(ROW)
            for data in complete:
                data = b"".join((*buffer, data)) if buffer else data
                buffer.clear()
                yield _Piece(offset, data, is_head)
                offset += len(data) + len(ROW) * (not is_head)
                is_head = False
            keep = len(ROW) - 1  # The block may end in the middle of a row's opening tag.
            buffer.append(last[:-keep])
            tail = last[-keep:]
        yield _Piece(offset, b"".join((*buffer, tail)), is_head)


def _parse(data: bytes, counts: Counts) -> list[Attributes]:
    """Parse the bytes after ``<row ``, which normally contain one row. Raises XMLSyntaxError."""
    values = data.split(b'"')
    is_plain = _END.fullmatch(values.pop()) and b"<" not in data and len(values) % 2 == 0 and values
    content = data[: data.rfind(b'"')]
    # XML reads a literal line break as a space, so rows with control characters need the full parser.
    if is_plain and len(content.translate(None, _CONTROL)) == len(content):
        values[0] = b" " + values[0]
        names = values[::2]
        if len(set(names)) == len(names):
            try:
                return [
                    {_decode_name(name): _decode_value(value) for name, value in zip(names, values[1::2], strict=True)}
                ]
            except ValueError:
                pass
    return _parse_with_lxml(data, counts)


def _recover_first_row(data: bytes, counts: Counts) -> list[Attributes]:
    """Return the first row if it is valid and only the bytes after it are not."""
    if end := _ROW_END.search(data):
        with suppress(etree.XMLSyntaxError):
            return _parse(data[: end.end()], counts)
    return []


def _decode_name(token: bytes) -> str:
    name = _names.get(token)
    if name is None:
        if not (match := _NAME.fullmatch(token)):
            raise ValueError
        name = _names[token] = match[1].decode()
    return name


def _decode_value(value: bytes) -> str:
    text = value.decode()
    if "&" in text:
        if _UNCOMMON_ENTITY.search(text):
            raise ValueError
        text = text.replace("&lt;", "<").replace("&gt;", ">").replace("&quot;", '"').replace("&#xA;", "\n")
        if "&#" in text:
            for reference, character in (("#xD", "\r"), ("#x9", "\t"), ("#10", "\n"), ("#13", "\r"), ("#9", "\t")):
                text = text.replace(f"&{reference};", character)
        # Replace &amp; last, so that its result is not decoded a second time.
        text = text.replace("&apos;", "'").replace("&amp;", "&")
    return text


def _parse_with_lxml(data: bytes, counts: Counts) -> list[Attributes]:
    table = b"<rows>" + ROW + data + b"</rows>"
    try:
        return _parse_table(table)
    except etree.XMLSyntaxError:
        repaired = _REFERENCE.sub(_drop_illegal_reference, table.translate(None, _FORBIDDEN))
        if repaired == table:
            raise
    rows = _parse_table(repaired)
    counts.notes["row with characters that XML forbids, which were removed"] += 1
    return rows


def _parse_table(table: bytes) -> list[Attributes]:
    parser = etree.XMLParser(resolve_entities=False, huge_tree=True, no_network=True)
    return [dict(row.attrib) for row in etree.fromstring(table, parser) if row.tag == "row"]


def _drop_illegal_reference(reference: re.Match[bytes]) -> bytes:
    """Return the character reference, or nothing if XML 1.0 (production 2) forbids the character."""
    code = int(reference[1], 16) if reference[1] else int(reference[2])
    legal = code in (9, 10, 13) or 0x20 <= code <= 0xD7FF or 0xE000 <= code <= 0xFFFD or 0x10000 <= code <= 0x10FFFF
    return reference[0] if legal else b""


def _make_xml_error(stretch: ByteRange, offset: int, reason: str, line: int = 1) -> DataError:
    """Return the error for invalid XML. ``line`` is relative to the line that contains ``offset``."""
    with stretch.path.open("rb") as file:
        while offset > 0 and (block := file.read(min(_BLOCK, offset))):
            line += block.count(b"\n")
            offset -= len(block)
    return DataError(
        f"{stretch.path}:{line}: not valid XML for a data dump: {reason}",
        "the file may be truncated, so unpack it again; or set on_error=skip to skip the invalid rows",
    )

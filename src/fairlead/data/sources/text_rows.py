"""Reads plain text, as a whole or line by line."""

from __future__ import annotations

import io
from collections import Counter
from collections.abc import Iterator
from itertools import chain

from fairlead.data.sources.decoding import decode_text
from fairlead.data.sources.limits import split_lines
from fairlead.data.sources.rows import Row


def text_rows(file: io.BufferedReader, name: str, notes: Counter[str], **fields: object) -> Iterator[Row]:
    """Yield ``{"text": line, **fields}`` for every line that is not blank."""
    for number, line in enumerate(decode_lines(file, name, notes), start=1):
        if line.strip(" \t\r\n"):
            yield Row({"text": line.rstrip("\r\n"), **fields}, f"{name}:{number}")


def read_text(file: io.BufferedReader, name: str, notes: Counter[str]) -> str:
    """Return the whole text of a file. NUL characters are removed and counted in ``notes``."""
    return _remove_nul("".join(decode_text(file, name, notes)), notes)


def decode_lines(file: io.BufferedReader, name: str, notes: Counter[str], *, has_header: bool = False) -> Iterator[str]:
    r"""Return the lines of a text file, including their line endings.

    Lines end at ``\n``, or at ``\r`` if the file has no ``\n`` (classic Mac OS). With ``has_header``, the first line
    decides which ending the file has, because cells may contain the other one.
    """
    pieces = (_remove_nul(piece, notes) for piece in decode_text(file, name, notes))
    first = next(pieces, "")
    head = first.partition("\n")[0] if has_header else first
    is_old_mac = "\n" not in head and "\r" in head.rstrip("\r")
    return split_lines(chain([first], pieces), name, "\r" if is_old_mac else "\n")


def _remove_nul(text: str, notes: Counter[str]) -> str:
    if "\0" in text:
        notes["NUL characters dropped"] += text.count("\0")
    return text.replace("\0", "")

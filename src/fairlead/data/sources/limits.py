"""Reads streams within size limits, so that a small compressed file cannot fill the memory."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import IO, AnyStr

from fairlead.data.sources.rows import MAX_ROW_CHARACTERS
from fairlead.errors import DataError

MAX_ROW_BYTES = 4 * MAX_ROW_CHARACTERS
MAX_EXPANDED_BYTES = 2**30
"""The limit for a compressed file that cannot be streamed, such as a JSON array."""
_CHUNK_BYTES = 2**20


def build_size_error(place: str) -> DataError:
    return DataError(
        f"{place}: a row has more than {MAX_ROW_CHARACTERS / 1e6:.0f} million characters, which is the limit",
        "check for an unclosed quote or a whole data set stored as one row; split long texts for pretraining",
    )


def iter_chunks(file: IO[bytes]) -> Iterator[bytes]:
    """Yield the rest of a file."""
    while chunk := file.read(_CHUNK_BYTES):
        yield chunk


def split_lines(pieces: Iterable[str], name: str, end: str = "\n") -> Iterator[str]:
    r"""Yield the lines of a text, with ``\n`` in place of each ``end``. Raises DataError for one that is too long."""
    number = 1
    unfinished: list[str] = []
    for piece in pieces:
        *lines, rest = piece.split(end)
        if lines:
            lines[0] = "".join([*unfinished, lines[0]])
            unfinished.clear()
        yield from (line + "\n" for line in lines)
        number += len(lines)
        unfinished.append(rest)
        if sum(map(len, unfinished)) > MAX_ROW_BYTES:
            raise build_size_error(f"{name}:{number}")
    if last := "".join(unfinished):
        yield last


def limit_chunks[AnyStr: (bytes, str)](
    chunks: Iterable[AnyStr], name: str, delimiter: AnyStr | None = None, limit: int | None = None
) -> Iterator[AnyStr]:
    """Yield the chunks of a file. Raises DataError after ``limit`` bytes, or if a whole row has no ``delimiter``."""
    total = undelimited = 0
    for chunk in chunks:
        total = total + len(chunk)
        undelimited = 0 if delimiter is None or delimiter in chunk else undelimited + len(chunk)
        if undelimited > MAX_ROW_BYTES:
            raise build_size_error(name)
        if limit is not None and total > limit:
            raise DataError(
                f"{name} expands to more than {limit / 2**30:g} GiB, and its format cannot be read in parts",
                "decompress it first, or save it as JSONL or CSV, which are streamed",
            )
        yield chunk

"""Reads streams within size limits, so that a small compressed file cannot fill the memory."""

from __future__ import annotations

import io
from collections.abc import Iterator
from typing import IO, AnyStr

from fairlead.data.sources.rows import MAX_ROW_CHARACTERS
from fairlead.errors import DataError

MAX_ROW_BYTES = 4 * MAX_ROW_CHARACTERS
MAX_EXPANDED_BYTES = 2**30
"""The limit for a compressed file that cannot be streamed, such as a JSON array."""
_CHUNK_BYTES = 2**22


def build_size_error(place: str) -> DataError:
    return DataError(
        f"{place}: a row has more than {MAX_ROW_CHARACTERS / 1e6:.0f} million characters, which is the limit",
        "check for an unclosed quote or a whole data set stored as one row; split long texts for pretraining",
    )


def iter_lines(file: IO[AnyStr], name: str, first: int = 1) -> Iterator[AnyStr]:
    """Yield the lines of a file, which continues at line ``first``. Raises DataError for one that is too long."""
    while line := file.readline(MAX_ROW_BYTES):
        if len(line) == MAX_ROW_BYTES:
            raise build_size_error(f"{name}:{first}")
        yield line
        first += 1


def iter_chunks(file: IO[bytes], name: str, delimiter: bytes = b"", limit: int | None = None) -> Iterator[bytes]:
    """Yield the rest of a file. Raises DataError after ``limit`` bytes, or if a whole row has no ``delimiter``."""
    total = undelimited = 0
    while chunk := file.read(_CHUNK_BYTES):
        total = total + len(chunk)
        undelimited = 0 if delimiter in chunk else undelimited + len(chunk)
        if undelimited > MAX_ROW_BYTES:
            raise build_size_error(name)
        if limit is not None and total > limit:
            raise DataError(
                f"{name} expands to more than {limit / 2**30:g} GiB, and its format cannot be read in parts",
                "decompress it first, or save it as JSONL or CSV, which are streamed",
            )
        yield chunk


def read_rest(file: io.BufferedReader, name: str, delimiter: bytes = b"") -> bytes:
    """Return the rest of a file, within `MAX_EXPANDED_BYTES` if it is being decompressed."""
    if isinstance(file.raw, io.FileIO):
        return file.read()
    content = io.BytesIO()
    content.writelines(iter_chunks(file, name, delimiter, MAX_EXPANDED_BYTES))
    return content.getvalue()

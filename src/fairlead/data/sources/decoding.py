"""Turns the bytes of a file into text. A library names the encoding, which then applies to the whole file."""

from __future__ import annotations

import codecs
import io
import json
from collections import Counter
from collections.abc import Iterable, Iterator
from itertools import chain

from fairlead.data.sources.limits import MAX_ROW_BYTES, iter_chunks
from fairlead.errors import DataError

_SAMPLE_LINES = 50
"""chardet sees this many lines that are not ASCII. The others would make every file look English."""


def decode_text(file: io.BufferedReader, name: str, notes: Counter[str]) -> Iterator[str]:
    """Yield a text file in pieces, in the encoding that chardet names. A code page is counted in ``notes``."""
    import chardet

    # The file is streamed, and its first accent may come after gigabytes. All encodings agree until then.
    chunks = iter_chunks(file)
    line = 1
    for chunk in chunks:
        if not chunk.isascii():
            break
        line += chunk.count(b"\n")
        yield chunk.decode()
    else:
        return

    chunk += file.readline(MAX_ROW_BYTES)
    sample = b"\n".join([each for each in chunk.split(b"\n") if not each.isascii()][:_SAMPLE_LINES])
    era = chardet.EncodingEra.MODERN_WEB  # The code pages of DOS and of mainframes only attract short texts.
    detected = chardet.detect(sample, max_bytes=len(sample), encoding_era=era, prefer_superset=True, compat_names=False)
    encoding = detected["encoding"] or "utf-8"  # chardet names none for text that begins like an image, with "BM".
    if not encoding.startswith("utf"):
        notes[f"files decoded as {encoding}"] += 1
    yield from _decode(chain([chunk], chunks), encoding, name, line)


def decode_json(file: io.BufferedReader, name: str) -> Iterator[str]:
    """Yield a JSON file in pieces. The standard allows no code pages, so a damaged byte always raises DataError."""
    return _decode(iter_chunks(file), json.detect_encoding(file.peek(4)), name)


def _decode(chunks: Iterable[bytes], encoding: str, name: str, line: int = 1) -> Iterator[str]:
    """Yield the text of ``chunks``, which begin on ``line`` of the file. Raises DataError for an invalid byte."""
    try:
        for text in codecs.iterdecode(chunks, encoding):
            line += text.count("\n")
            yield text
    except UnicodeDecodeError as error:
        line += error.object[: error.start].decode(error.encoding, "ignore").count("\n")
        raise DataError(
            f"{name}:{line}: byte {error.object[error.start]:#04x} is not valid {encoding}: {error.reason}",
            "save the whole file as UTF-8, or convert it: iconv -f ENCODING -t UTF-8 FILE > CONVERTED",
        ) from error

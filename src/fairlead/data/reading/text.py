"""Reads plain text in any encoding, and splits it into documents of bounded size for pretraining."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from pathlib import Path

from fairlead.data.sources import Counts, clip, find_files, get_format_suffix, open_bytes, read_rows, read_text
from fairlead.errors import DataError

_BLANK_LINES = re.compile(r"\n(?:[ \t]*\n)+")
_START = re.compile(r"\*\*\* ?START OF (?:THE|THIS) PROJECT GUTENBERG [^*]*\*\*\*", re.IGNORECASE)
_END = re.compile(r"\*\*\* ?END OF (?:THE|THIS) PROJECT GUTENBERG [^*]*\*\*\*", re.IGNORECASE)
_CREDIT = re.compile(r"\s*Produced by .*(?:\n.+)*")
_CLOSING_NOTICE = re.compile(r"\n\s*End of (?:the )?Project Gutenberg.*(?:\n.+)*\s*\Z")


def find_text_files(path: str | Path) -> list[Path]:
    """Return the file at ``path``, or the ``.txt`` and ``.jsonl`` files in the folder at ``path``."""
    return find_files(path, lambda file: get_format_suffix(file) in (".txt", ".jsonl"), ".txt or .jsonl files")


def read_documents(paths: Iterable[Path], counts: Counts, *, max_characters: int = 4000) -> Iterator[dict[str, str]]:
    """Yield ``{"text": ...}`` rows of at most ``max_characters`` characters, split at blank lines where possible.

    ``counts`` counts the source texts, that is, ``.txt`` files and ``.jsonl`` rows.
    """
    for path in paths:
        for text in _read_texts(path, counts):
            counts.read += 1
            documents = list(split_text(text.replace("\r\n", "\n").replace("\r", "\n"), max_characters))
            if not documents:
                counts.dropped["empty text"] += 1
                continue
            counts.kept += 1
            counts.notes["documents"] += len(documents)
            yield from ({"text": document} for document in documents)


def _read_texts(path: Path, counts: Counts) -> Iterator[str]:
    if get_format_suffix(path) == ".jsonl":
        for row in read_rows(path):
            if not isinstance(row.data.get("text"), str):
                raise DataError(
                    f"{row.place}: text must be a string, got {clip(row.data.get('text'))}",
                    'a row of plain text looks like {"text": "..."}',
                )
            yield row.data["text"]
        return
    with open_bytes(path) as file:
        text = read_text(file, str(path), counts.notes)
    body = strip_gutenberg(text)
    counts.notes["Project Gutenberg licence removed"] += body != text
    yield body


def strip_gutenberg(text: str) -> str:
    """Return the book between Project Gutenberg's markers, without the credits. Other text is returned unchanged."""
    start = _START.search(text)
    end = _END.search(text)
    if start is None and end is None:
        return text
    body = text[start.end() if start else 0 : end.start() if end else None]
    body = body.replace("\r\n", "\n")
    if credit := _CREDIT.match(body):
        body = body[credit.end() :]
    return _CLOSING_NOTICE.sub("", body).strip("\n")


def split_text(text: str, max_characters: int) -> Iterator[str]:
    """Join paragraphs up to ``max_characters``. A longer paragraph is split at a line, a sentence or a word."""
    document = ""
    for paragraph in _BLANK_LINES.split(text):
        for piece in _split_paragraph(paragraph.strip("\n").rstrip(), max_characters):
            if document and len(document) + len("\n\n") + len(piece) > max_characters:
                yield document
                document = ""
            document = f"{document}\n\n{piece}" if document else piece
    if document:
        yield document


def _split_paragraph(paragraph: str, limit: int) -> Iterator[str]:
    while len(paragraph) > limit:
        marks = (("\n", limit // 2), (". ", limit // 2), (" ", 0))
        ends = (paragraph.rfind(mark, start, limit + 1) for mark, start in marks)
        cut = next((end + 1 for end in ends if end >= 0), limit)
        yield paragraph[:cut].rstrip()
        paragraph = paragraph[cut:].lstrip()
    if paragraph:
        yield paragraph

"""Reads rows from files, folders, archives and the Hub, in any supported format, encoding and compression."""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Iterator, Sequence
from pathlib import Path

from fairlead.data.sources.containers import open_container
from fairlead.data.sources.files import find_files, get_format_suffix, open_bytes, require, require_file
from fairlead.data.sources.folders import container_rows, list_data_files
from fairlead.data.sources.hub import HubId, could_be_hub_id, get_hub_revision, hub_rows, is_saved_dataset, saved_rows
from fairlead.data.sources.labels import get_labels_revision, is_labels, label_rows, pin_labels
from fairlead.data.sources.readers import detect_reader
from fairlead.data.sources.rows import Counts, Dropped, Row, clip
from fairlead.data.sources.tables import workbook_rows
from fairlead.data.sources.text_rows import read_text
from fairlead.data.sources.write import atomic_write, write_jsonl, write_parquet
from fairlead.errors import DataError

__all__ = [
    "Counts",
    "Dropped",
    "HubId",
    "Row",
    "atomic_write",
    "clip",
    "could_be_hub_id",
    "find_files",
    "find_workbook",
    "get_format_suffix",
    "get_revision",
    "has_revisions",
    "is_labels",
    "list_data_files",
    "open_bytes",
    "pin_revision",
    "read_rows",
    "read_source",
    "read_text",
    "require",
    "require_file",
    "write_jsonl",
    "write_parquet",
]


def read_source(
    name: str, *, prefer: Sequence[str] = (), heldout: bool = False, notes: Counter[str] | None = None
) -> Iterator[Row]:
    """Return the rows of a source.

    ``name`` is a file, a sheet (``book.xlsx:sheet``), a folder or archive of files in one format, a folder saved by
    `datasets`, a Hub data set (``owner/name:part@revision#split``) or a labelling task of the studio
    (``studio:task``). A local path takes precedence over the Hub.

    If the source has splits, the training split is read. With ``heldout``, the test split is read, or else the
    validation split. Among several candidates, the first word of ``prefer`` that occurs in a name decides. ``notes``
    counts repairs and skipped files. Everything except JSON arrays and objects is streamed. Raises DataError if the
    source cannot be read.
    """
    notes = Counter() if notes is None else notes
    path = Path(name)
    if is_labels(name):
        return label_rows(name, prefer)
    if not path.exists() and could_be_hub_id(name):
        return hub_rows(name, notes, heldout=heldout, prefer=prefer)
    if not path.exists() and (book := find_workbook(name)):
        return _read_sheet(book, notes, name.rpartition(":")[2])
    require(path)
    if path.suffix.lower() == ".xlsx":
        return read_rows(path, notes)
    if path.is_dir() and is_saved_dataset(path):
        return saved_rows(path, notes, heldout=heldout, prefer=prefer)
    if (container := open_container(path)) is not None:
        return container_rows(container, name, notes, heldout=heldout, prefer=prefer)
    return read_rows(path, notes)


def find_workbook(name: str) -> Path | None:
    """Return the file that `book.xlsx` or `book.xlsx:sheet` names."""
    books = (Path(each) for each in (name, name.rpartition(":")[0]) if os.path.isfile(each))
    return next((book for book in books if book.suffix.lower() == ".xlsx"), None)


def has_revisions(name: str) -> bool:
    """Return whether the source can change over time and supports reading an earlier revision."""
    return is_labels(name) or (not Path(name).exists() and could_be_hub_id(name))


def get_revision(name: str) -> str | None:
    """Return the current revision of the source, or None if the Hub does not report one."""
    return get_labels_revision(name) if is_labels(name) else get_hub_revision(name)


def pin_revision(name: str, revision: str) -> str:
    """Return the name under which the source is read at ``revision``."""
    if is_labels(name):
        return pin_labels(name, revision)
    return str(HubId.parse(name)._replace(revision=revision))


def _read_sheet(path: Path, notes: Counter[str], sheet: str) -> Iterator[Row]:
    with open_bytes(path) as file:
        yield from workbook_rows(file, str(path), notes, sheet)


def read_rows(path: str | Path, notes: Counter[str] | None = None) -> Iterator[Row]:
    """Return the rows of one file, which may be compressed (see docs/reference/data-sources.md).

    Raises DataError immediately if the file is missing or has an unknown format. Other problems raise it during
    iteration.
    """
    path = Path(path)
    require_file(path)
    with open_bytes(path) as file:
        detect_reader(file, str(path))
    return _read_rows(path, Counter() if notes is None else notes)


def _read_rows(path: Path, notes: Counter[str]) -> Iterator[Row]:
    is_empty = True
    with open_bytes(path) as file:
        for row in detect_reader(file, str(path)).read(file, str(path), notes):
            is_empty = False
            yield row
    if is_empty:
        raise DataError(f"{path} contains no rows", "check that the file was written completely")

"""Selects the reader for a file by its content or name."""

from __future__ import annotations

import io
import json
from collections import Counter
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import PurePath
from typing import NamedTuple

from fairlead.data.sources.files import get_format_suffix
from fairlead.data.sources.json_rows import json_rows
from fairlead.data.sources.rows import Row
from fairlead.data.sources.tables import arrow_rows, csv_rows, parquet_rows, workbook_rows
from fairlead.data.sources.text_rows import text_rows
from fairlead.errors import DataError

Read = Callable[[io.BufferedReader, str, Counter[str]], Iterator[Row]]


class FileReader(NamedTuple):
    format: str
    """The name of the file format. All files of one source must have the same format."""
    read: Read
    """Takes a decompressed file at its start, its name for messages, and the notes to update."""


_JSON = FileReader("JSON", json_rows)
_CSV = FileReader("CSV", csv_rows)
_PARQUET = FileReader("parquet", parquet_rows)
_ARROW = FileReader("Arrow", arrow_rows)

READERS = {
    ".jsonl": _JSON,
    ".ndjson": _JSON,
    ".json": _JSON,
    ".txt": FileReader("text", text_rows),
    ".csv": _CSV,
    ".tsv": _CSV,
    ".xlsx": FileReader("workbook", workbook_rows),
    ".parquet": _PARQUET,
    ".arrow": _ARROW,
    ".feather": _ARROW,
    ".pos": FileReader("labelled lines", partial(text_rows, label=1)),
    ".neg": FileReader("labelled lines", partial(text_rows, label=0)),
}
SPREADSHEETS = (".xls", ".xlsb", ".xlsm", ".ods", ".numbers")
ARCHIVES = (".tar", ".tgz", ".tbz2", ".txz", ".tzst", ".zip")


def detect_reader(file: io.BufferedReader, name: str) -> FileReader:
    """Return the reader for a file, detected by its magic bytes, else its suffix, else a leading brace or bracket."""
    head = file.peek(64)
    if head.startswith(b"PAR1"):
        return _PARQUET
    if head.startswith(b"ARROW1"):
        return _ARROW
    if (reader := READERS.get(get_format_suffix(PurePath(name)).lower())) is not None:
        return reader
    if head.decode(json.detect_encoding(head), "replace").lstrip().startswith(("{", "[")):
        return _JSON
    if get_format_suffix(PurePath(name)).lower() in SPREADSHEETS:
        raise DataError(f"{name} is in an unsupported spreadsheet format", "save it as .xlsx or as CSV (UTF-8)")
    raise DataError(
        f"{name} has no known format", f"its name should end in one of {', '.join(READERS)}, optionally followed by .gz"
    )

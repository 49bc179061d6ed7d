"""Writes rows atomically as JSONL or Parquet, so that a file is either complete or absent."""

from __future__ import annotations

import errno
import json
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from itertools import chain, islice
from pathlib import Path
from typing import IO, TYPE_CHECKING, Any

from fairlead.errors import DataError
from fairlead.images.markers import list_digests
from fairlead.images.store import export_images
from fairlead.utils import files

if TYPE_CHECKING:
    import pyarrow

ROWS_PER_GROUP = 8192
"""The number of rows per Parquet row group, which a reader loads into memory at once."""


@contextmanager
def atomic_write(path: Path) -> Iterator[IO[bytes]]:
    """Wrap `files.atomic_write`, converting its errors to DataError."""
    try:
        with files.atomic_write(path) as file:
            yield file
    except OSError as error:
        is_full = error.errno in (errno.ENOSPC, errno.EDQUOT)
        raise DataError(
            f"{path} cannot be written: {error.strerror or error}",
            "free some disk space and run the command again; no partial file was left" if is_full else None,
        ) from error


def write_jsonl(path: str | Path, rows: Iterable[Mapping[str, Any]]) -> int:
    """Write rows atomically as JSONL, and return their number. Equal rows produce identical bytes.

    Raises DataError if the disk is full or a row cannot be encoded as UTF-8 JSON.
    """
    path = Path(path)
    number = 0
    with atomic_write(path) as file:
        for number, row in enumerate(rows, start=1):
            try:
                line = json.dumps(row, ensure_ascii=False, allow_nan=False)
                file.write(line.encode() + b"\n")
            except (TypeError, ValueError) as error:
                raise DataError(f"{path}: row {number} cannot be written as JSON: {error}") from error
            export_images(list_digests(line), path.parent)
    return number


def write_parquet(
    path: str | Path,
    rows: Iterable[Mapping[str, Any]] | Iterable[pyarrow.Table],
    schema: pyarrow.Schema | None = None,
) -> int:
    """Write rows or Arrow tables atomically as zstd-compressed Parquet, and return the number of rows.

    With a given version of pyarrow, equal rows produce identical bytes however they are divided into tables. Tables
    are streamed, and so are rows if ``schema`` is given. Rows without a schema are loaded into memory to determine
    their columns.

    Raises DataError if the disk is full or a column contains values of different types.
    """
    import pyarrow
    import pyarrow.parquet as pq

    path = Path(path)
    num_rows = 0
    try:
        tables = _build_tables(rows, schema)
        first = next(tables)
        with atomic_write(path) as file, pq.ParquetWriter(file, first.schema, compression="zstd") as writer:
            for group in _split_row_groups(chain([first], tables)):
                writer.write_table(group)
                num_rows += group.num_rows
    except (pyarrow.ArrowException, UnicodeEncodeError) as error:
        raise DataError(f"{path}: the rows cannot be written as Parquet: {error}") from error
    return num_rows


def _build_tables(rows: Iterable[Any], schema: pyarrow.Schema | None) -> Iterator[pyarrow.Table]:
    """Yield at least one table. All tables have the same schema."""
    import pyarrow

    items: Iterator[Any] = iter(rows)
    first: Any = next(items, None)
    if isinstance(first, pyarrow.Table):
        schema = (schema or first.schema).remove_metadata()
        yield from (table.replace_schema_metadata().cast(schema) for table in chain([first], items))
        return
    items = items if first is None else chain([first], items)
    if schema is None:
        all_rows = list(items)
        columns = list(dict.fromkeys(name for row in all_rows for name in row))  # pyarrow only checks the first row.
        arrays = [pyarrow.array([row.get(name) for row in all_rows]) for name in columns]
        yield pyarrow.Table.from_arrays(arrays, names=columns)
        return
    yield schema.empty_table()
    while chunk := list(islice(items, ROWS_PER_GROUP)):
        yield pyarrow.Table.from_pylist(chunk, schema=schema)


def _split_row_groups(tables: Iterable[pyarrow.Table]) -> Iterator[pyarrow.Table]:
    """Regroup the tables into row groups of a fixed size, so that the file depends only on the rows."""
    import pyarrow

    pending = list[Any]()
    num_rows = 0
    for table in tables:
        pending.append(table)
        num_rows += table.num_rows
        if num_rows >= ROWS_PER_GROUP:
            combined = pyarrow.concat_tables(pending)
            ends = range(ROWS_PER_GROUP, combined.num_rows + 1, ROWS_PER_GROUP)
            yield from (combined.slice(end - ROWS_PER_GROUP, ROWS_PER_GROUP).combine_chunks() for end in ends)
            pending = [combined.slice(ends[-1])]
            num_rows = num_rows - ends[-1]
    if num_rows:
        yield pyarrow.concat_tables(pending).combine_chunks()

"""Reads tabular files: CSV, TSV, Excel workbooks, Parquet and Arrow."""

from __future__ import annotations

import csv
import io
import re
import zipfile
from collections import Counter, deque
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain, islice, product
from typing import IO, TYPE_CHECKING, Any, cast

from fairlead.data.sources.arrow import remove_arrow_padding
from fairlead.data.sources.limits import MAX_EXPANDED_BYTES, MAX_ROW_BYTES, build_size_error, iter_chunks, limit_chunks
from fairlead.data.sources.rows import MAX_ROW_CHARACTERS, Row, check_row_size, clip
from fairlead.data.sources.text_rows import decode_lines
from fairlead.errors import DataError

if TYPE_CHECKING:
    import pyarrow

_DELIMITERS = ",\t;|"
_NO_DELIMITER = "\x1f"
"""The delimiter of a single-column table, whose values may contain any of the usual delimiters."""
_SEPARATOR = re.compile(r'"?sep=(.)"?\s*')
"""The line above the header with which Excel declares the delimiter."""
_NAME = re.compile(r"\s*[\w .()/-]{1,40}\s*")
_FIELD_NAME = re.compile(
    r"(?:prompt|question|instruction|query|input|text|messages|response|answer|completion|output|chosen|rejected|label)"
    r"(?:[ _]?[ab012])?",
    re.IGNORECASE,
)
"""Column names that distinguish a table's header from notes above it or on another sheet."""
_HEADER_ROWS = 8
_BATCH_SIZE = 1024
_BATCH_BYTES = 2**26
"""A full batch of rows with photos would take gigabytes."""
_MAX_RATIO = 100
_SCANNED_BYTES = 2**24
_COMPRESSED_BUFFER = re.compile(rb"\0\0\0(?:\x28\xb5\x2f\xfd|\x04\x22\x4d\x18)")
"""In an Arrow file, a buffer's 8-byte length precedes its Zstandard or LZ4 frame. pyarrow does not expose it."""
_END_OF_STREAM = b"\xff\xff\xff\xff\x00\x00\x00\x00"

Line = tuple[int, Sequence[Any]]
"""A line number and the values of that line."""


def csv_rows(file: io.BufferedReader, name: str, notes: Counter[str]) -> Iterator[Row]:
    """Yield the rows of a delimited file with a header line. Every value is text, in any supported encoding.

    The delimiter is whichever of comma, tab, semicolon and bar splits the first line into the most columns. Quoted
    values may contain it and may span lines; the location of a row is its first line. In tab-separated files, a
    quote may also be literal text.

    Raises DataError for a row with the wrong number of values, an unclosed quote or duplicate column names.
    """
    csv.field_size_limit(MAX_ROW_BYTES)  # The default is 128 kB.
    lines = enumerate(decode_lines(file, name, notes, has_header=True), start=1)
    head = _read_head(lines)
    if head and (declaration := _SEPARATOR.fullmatch(head[0][1])):
        delimiter = declaration[1]
        head = head[1:]
    else:
        delimiter = _detect_delimiter([text for _, text in head if text.strip()])
    read_lines = _read_tsv_lines if delimiter == "\t" else _read_csv_lines
    yield from table_rows(read_lines(chain(head, lines), delimiter, name), name, notes, f"separated by {delimiter!r}")


def _read_head(lines: Iterator[tuple[int, str]]) -> list[tuple[int, str]]:
    """Return the first lines, among which the header is expected. Leading blank lines are skipped."""
    head: list[tuple[int, str]] = []
    while sum(bool(text.strip()) for _, text in head) < _HEADER_ROWS + 2 and (line := next(lines, None)):
        if head or line[1].strip():
            head.append(line)
    return head


def table_rows(lines: Iterator[Line], name: str, notes: Counter[str], form: str = "") -> Iterator[Row]:
    """Yield the rows below the header, keyed by column name.

    Empty lines, titles above the header and empty cells after the last column are skipped. ``form`` describes the
    delimiter for messages, and is empty for a workbook. Raises DataError in the same cases as `csv_rows`.
    """
    filled = ((number, values) for number, values in lines if any(map(_is_filled, values)))
    head = list(islice(filled, 2))
    if head and not _count_field_names(head[0][1]):
        head += islice(filled, _HEADER_ROWS)
    start = next((index for index, (_, values) in enumerate(head) if _count_field_names(values) > 1), 0)
    if start and not _count_field_names(head[0][1]):
        notes["title above the columns, skipped"] += 1
        head = head[start:]
    elif len(head) > 1 and _is_title(head[0][1], head[1][1]):
        notes["title above the columns, skipped"] += 1
        head = head[1:]
    if not head:
        return
    columns = _name_columns(head[0][1], name)
    for number, values in chain(head[1:], filled):
        if len(values) > len(columns) and not any(map(_is_filled, values[len(columns) :])):
            values = values[: len(columns)]
        if not form:  # A workbook does not store the empty cells at the end of a row.
            values = [*values, *[None] * (len(columns) - len(values))]
        if len(values) != len(columns):
            raise DataError(
                f"{name}:{number}: expected {len(columns)} values, got {len(values)}: {clip(list(values))}",
                f"the columns are {clip(columns)}" + (f", {form}; quote values that contain it" if form else ""),
            )
        check_row_size(sum(len(value) for value in values if isinstance(value, str)), f"{name}:{number}")
        yield Row(dict(zip(columns, values, strict=True)), f"{name}:{number}")


def _count_field_names(values: Sequence[Any]) -> int:
    return sum(isinstance(value, str) and _FIELD_NAME.fullmatch(value.strip()) is not None for value in values)


def _is_filled(value: object) -> bool:
    return value is not None and (not isinstance(value, str) or bool(value.strip()))


def _is_title(first: Sequence[Any], second: Sequence[Any]) -> bool:
    """Return whether the first line has a value only in its first cell, and the second line has several."""
    return _is_filled(first[0]) and not any(map(_is_filled, first[1:])) and sum(map(_is_filled, second)) > 1


def _detect_delimiter(lines: Sequence[str]) -> str:
    """Return the delimiter that splits the first line into the most columns.

    If a later line has familiar column names and the first has none, that line is the header and decides instead.
    If nothing splits the first line, it may be a title. The second line then decides, provided that it looks like a
    header and has as many columns as the third.
    """
    if lines and not any(_count_field_names(_split_line(lines[0], delimiter)) for delimiter in _DELIMITERS):
        for line, delimiter in product(lines, _DELIMITERS):
            if _count_field_names(_split_line(line, delimiter)) > 1:
                return delimiter
    lines = lines[:3]
    for index in range(min(len(lines), 2)):
        delimiter = max(_DELIMITERS, key=lambda delimiter: len(_split_line(lines[index], delimiter)))
        parts = _split_line(lines[index], delimiter)
        is_header = index == 0 or (
            all(map(_NAME.fullmatch, parts)) and len(_split_line(lines[-1], delimiter)) == len(parts)
        )
        if len(parts) > 1 and is_header:
            return delimiter
    return _NO_DELIMITER


def _split_line(line: str, delimiter: str) -> list[str]:
    """Split one line at a delimiter. Return an empty list for invalid CSV, which the reader reports later."""
    try:
        return next(csv.reader([line], delimiter=delimiter), [])
    except csv.Error:
        return []


def _read_csv_lines(lines: Iterator[tuple[int, str]], delimiter: str, name: str) -> Iterator[Line]:
    """Yield the values of each row, with the number of its first line."""
    line_numbers: list[int] = []
    first = next(lines, None)
    if first is None:
        return
    lines = chain([first], lines)
    is_spaced = 0 < first[1].count(delimiter) == first[1].count(f"{delimiter} ")

    def iter_texts() -> Iterator[str]:
        for number, text in lines:
            line_numbers.append(number)
            yield text

    reader = csv.reader(iter_texts(), delimiter=delimiter, strict=True, skipinitialspace=is_spaced)
    while True:
        line_numbers.clear()
        try:
            values = next(reader, None)
        except csv.Error as error:
            raise DataError(
                f"{name}:{line_numbers[0]}: invalid CSV: {error}",
                "quote any value that contains a quote, a line break or the delimiter, and double its quotes",
            ) from error
        if values is None:
            return
        yield line_numbers[0], values


def _read_tsv_lines(lines: Iterator[tuple[int, str]], delimiter: str, name: str) -> Iterator[Line]:
    """Yield the values of each row of a tab-separated file.

    Spreadsheets put quotes around values that contain a quote, but database exports do not. A quote that is not
    closed before the next tab therefore starts a longer value only if it is closed later in the same line or in a
    following line.
    """
    pushed_back: deque[tuple[int, str]] = deque()
    consumed: list[tuple[int, str]] = []
    width = 0

    def iter_lines() -> Iterator[tuple[int, str]]:
        while line := pushed_back.popleft() if pushed_back else next(lines, None):
            consumed.append(line)
            yield line

    for number, text in iter_lines():
        values = text.rstrip("\r\n").split(delimiter)
        row: Line = number, [_unquote(value) for value in values]
        if any(value.startswith('"') and value.count('"') % 2 for value in values):
            try:
                row = next(_read_csv_lines(chain([(number, text)], iter_lines()), delimiter, name))
            except DataError:
                if len(values) != width:
                    raise
                pushed_back.extendleft(reversed(consumed[1:]))  # The quote is never closed, so it is text.
            else:
                _refuse_swallowed_rows([line for line in consumed if line[1].strip()], width, name)
        width = width if width > 1 else len(row[1])
        consumed.clear()
        yield row


def _refuse_swallowed_rows(lines: Sequence[tuple[int, str]], width: int, name: str) -> None:
    if len(lines) > 1 and all(text.count("\t") == width - 1 and text[0] != "\t" for _, text in lines):
        raise DataError(
            f"{name}:{lines[0][0]}: a quotation mark joins lines {lines[0][0]} to {lines[-1][0]} into one value, but "
            "each of them is also a complete row",
            "remove the stray quote, or save the table as CSV or as a workbook, where quotes are unambiguous",
        )


def _unquote(value: str) -> str:
    inner = value[1:-1].replace('""', "")
    is_quoted = len(value) > 1 and value[0] == value[-1] == '"' and '"' not in inner
    return value[1:-1].replace('""', '"') if is_quoted else value


def _name_columns(names: Sequence[Any], place: str) -> list[str]:
    """Return the column names. An unnamed column, such as the index that pandas writes, is named after its position."""
    texts = ["" if name is None else str(name).strip() for name in names]
    columns = [text or f"column {number}" for number, text in enumerate(texts, start=1)]
    if duplicates := [name for name, number in Counter(columns).items() if number > 1]:
        raise DataError(
            f"{place}: two columns are named {clip(duplicates[0])}", "rename one of them in the header line"
        )
    return columns


def workbook_rows(file: io.BufferedReader, name: str, notes: Counter[str], sheet: str = "") -> Iterator[Row]:
    """Yield the rows of ``sheet``, or else of the first sheet whose header looks most like training data."""
    try:
        import openpyxl
    except ImportError as error:
        raise DataError(
            f"reading the Excel workbook {name} needs openpyxl, which is not installed",
            "pip install openpyxl, or save it as CSV (UTF-8)",
        ) from error
    try:
        _check_workbook_size(source := _make_seekable(file, name), name)
        book = openpyxl.load_workbook(source, read_only=True, data_only=True)
    except DataError:
        raise
    except Exception as error:  # openpyxl has no specific exception for a damaged file.
        raise _build_damage_error(name, "workbook", error) from error
    if sheet and sheet not in book.sheetnames:
        raise DataError(f"{name} has no sheet {sheet!r}", f"its sheets are {', '.join(map(repr, book.sheetnames))}")

    def read_lines(title: str) -> Iterator[Line]:
        cells = cast("Iterator[tuple[Any, ...]]", book[title].iter_rows(values_only=True))
        return ((number, [_convert_cell(value) for value in row]) for number, row in enumerate(cells, start=1))

    def rate(title: str) -> tuple[bool, int, bool]:
        head = list(islice((values for _, values in read_lines(title) if any(map(_is_filled, values))), _HEADER_ROWS))
        has_columns = any(sum(map(_is_filled, values)) > 1 for values in head)
        return len(head) > 1, min(2, max(map(_count_field_names, head), default=0)), has_columns

    title = sheet or max((worksheet.title for worksheet in book.worksheets), key=rate)
    if not sheet and len(book.sheetnames) > 1:
        notes[f"other sheets skipped and {title!r} read (FILE:SHEET selects a sheet)"] += len(book.sheetnames) - 1
    yield from table_rows(read_lines(title), f"{name}:{title}", notes)


def _check_workbook_size(source: io.BufferedIOBase, name: str) -> None:
    """Raise DataError for a huge cell, or for a huge part that openpyxl loads whole. Only sheets are streamed."""
    with zipfile.ZipFile(cast("IO[bytes]", source)) as archive:
        for member in (member for member in archive.infolist() if member.file_size > MAX_ROW_BYTES):
            with archive.open(member) as part:
                limit = None if "worksheets/" in member.filename else MAX_EXPANDED_BYTES
                deque(limit_chunks(iter_chunks(part), name, b"<", limit), maxlen=0)


def _convert_cell(value: Any) -> Any:
    """Convert dates and other non-JSON values to text."""
    return value if value is None or isinstance(value, str | int | float) else str(value)


def parquet_rows(file: io.BufferedReader, name: str, notes: Counter[str]) -> Iterator[Row]:
    """Yield the rows of a Parquet file, one row group at a time."""
    import pyarrow
    import pyarrow.parquet as pq

    try:
        # With pre-buffering, memory use would grow with the size of the file.
        with pq.ParquetFile(_make_seekable(file, name), pre_buffer=False, buffer_size=2**20) as table:
            groups = list(map(table.metadata.row_group, range(table.num_row_groups)))
            if any(group.total_byte_size > MAX_ROW_BYTES * max(1, group.num_rows) for group in groups):
                raise build_size_error(name)
            chunks = [group.column(index) for group in groups for index in range(group.num_columns)]
            for chunk in chunks:
                _check_expansion(chunk.total_compressed_size, chunk.total_uncompressed_size, name)
            # A long value that is stored once may be repeated in every row of a batch.
            inflated = [
                each.total_uncompressed_size
                for each in chunks
                if each.total_uncompressed_size > _MAX_RATIO * each.total_compressed_size
            ]
            size = max(1, min(_BATCH_SIZE, MAX_ROW_BYTES // max(inflated, default=1)))
            row_bytes = max((group.total_byte_size // max(1, group.num_rows) for group in groups), default=0)
            size = max(1, min(size, _BATCH_BYTES // max(1, row_bytes)))
            yield from _read_batches(table.iter_batches(size, use_threads=False), name)
    except (pyarrow.ArrowException, UnicodeDecodeError) as error:
        raise _build_damage_error(name, "Parquet", error) from error


def arrow_rows(file: io.BufferedReader, name: str, notes: Counter[str]) -> Iterator[Row]:
    """Yield the rows of an Arrow or Feather file, or of an Arrow stream as `datasets` writes it, one batch at a
    time.
    """
    import pyarrow

    source = _make_seekable(file, name)
    head = source.read(_SCANNED_BYTES)
    size = source.seek(0, io.SEEK_END)
    source.seek(0)
    for match in _COMPRESSED_BUFFER.finditer(head):
        _check_expansion(size, int.from_bytes(head[match.start() - 5 : match.start()], "little"), name)
    try:
        if head.startswith(b"ARROW1"):
            with pyarrow.ipc.open_file(source) as reader:
                batches = (reader.get_batch(index) for index in range(reader.num_record_batches))
                yield from _read_batches(map(_validate, batches), name)
        else:
            source.seek(-len(_END_OF_STREAM), io.SEEK_END)
            if source.read() != _END_OF_STREAM:  # Arrow does not detect a truncation between two batches.
                raise pyarrow.ArrowInvalid("the end-of-stream marker is missing")
            source.seek(0)
            with pyarrow.ipc.open_stream(source) as reader:
                yield from _read_batches(map(_validate, reader), name)
    except (pyarrow.ArrowException, UnicodeDecodeError) as error:
        raise _build_damage_error(name, "Arrow", error) from error


def _check_expansion(compressed: int, expanded: int, name: str) -> None:
    """Raise DataError for a block that must be decompressed whole, and is far larger than any text of its size."""
    if expanded > max(MAX_ROW_BYTES, _MAX_RATIO * compressed):
        raise DataError(
            f"{name}: {compressed:,} bytes expand to {expanded / 1e6:,.0f} MB, so a row is probably above the limit of "
            f"{MAX_ROW_CHARACTERS / 1e6:.0f} million characters",
            "remove that row; if the rows are only very repetitive, save them without compression or as JSONL",
        )


def _validate(batch: pyarrow.RecordBatch) -> pyarrow.RecordBatch:
    """Validate a batch. Arrow trusts the offsets in a file, so damaged ones would cause out-of-bounds reads."""
    batch.validate(full=True)
    return batch


def _make_seekable(file: io.BufferedReader, name: str) -> io.BufferedIOBase:
    """Return the file itself, or an in-memory copy if it is being decompressed."""
    if isinstance(file.raw, io.FileIO):
        return file
    copy = io.BytesIO()
    copy.writelines(limit_chunks(iter_chunks(file), name, limit=MAX_EXPANDED_BYTES))
    copy.seek(0)
    return copy


def _read_batches(batches: Iterable[pyarrow.RecordBatch], name: str) -> Iterator[Row]:
    number = 0
    for batch in batches:
        is_large = batch.nbytes > MAX_ROW_CHARACTERS
        for part in (batch.slice(index, 1) for index in range(len(batch))) if is_large else [batch]:
            for row in cast("Iterable[dict[str, object]]", part.to_pylist()):
                number += 1
                if is_large:
                    check_row_size(_count_characters(row), f"{name}:row {number}")
                yield Row(remove_arrow_padding(row), f"{name}:row {number}")


def _count_characters(value: Any) -> int:
    if isinstance(value, dict | list):
        return sum(map(_count_characters, value.values() if isinstance(value, dict) else value))
    return len(value) if isinstance(value, str | bytes) else 1


def _build_damage_error(name: str, kind: str, error: Exception) -> DataError:
    return DataError(
        f"{name} is truncated or damaged, or is not a valid {kind} file: {error}",
        "download it again, and verify its size or checksum",
    )

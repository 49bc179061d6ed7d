"""Tests for reading rows from CSV, TSV, Parquet and Arrow files."""

import csv
import gzip
import io
import struct
from collections import Counter
from pathlib import Path
from typing import Any

import datasets
import pandas
import pyarrow
import pyarrow.feather
import pyarrow.ipc
import pyarrow.parquet
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from fairlead.data.sources import read_rows
from fairlead.data.sources.hub import saved_rows
from fairlead.errors import DataError

ROWS = [
    {"prompt": "say \u201chi\u201d", "messages": [{"role": "user", "content": "x\u0085\u2028y\0"}], "score": 1.5},
    {"prompt": "", "messages": [], "score": None},
]


def read_data(path: Path, notes: Counter[str] | None = None) -> list[dict[str, Any]]:
    return [row.data for row in read_rows(path, notes)]


def get_read_error(path: Path) -> str:
    with pytest.raises(DataError) as caught:
        list(read_rows(path))
    return str(caught.value)


def write_file(path: Path, data: bytes) -> Path:
    path.write_bytes(data)
    return path


# --- CSV -----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("delimiter", [",", "\t", ";", "|"])
def test_the_delimiter_is_detected_and_may_appear_inside_quotes(tmp_path: Path, delimiter: str) -> None:
    lines = ["prompt|response", '"a|b"|c', "", '"say ""hi""\n\nthere"|" d "', "|e"]
    path = write_file(tmp_path / "a.csv", "\r\n".join(lines).replace("|", delimiter).encode())
    assert [(row.data, row.place) for row in read_rows(path)] == [
        ({"prompt": f"a{delimiter}b", "response": "c"}, f"{path}:2"),
        ({"prompt": 'say "hi"\n\nthere', "response": " d "}, f"{path}:4"),
        ({"prompt": "", "response": "e"}, f"{path}:7"),
    ]


def test_line_numbers_include_blank_lines_before_the_header(tmp_path: Path) -> None:
    path = write_file(tmp_path / "a.tsv", b"\n\na\tb\n1\t2\n")
    assert [(row.data, row.place) for row in read_rows(path)] == [({"a": "1", "b": "2"}, f"{path}:4")]


def test_a_table_of_one_column_is_read(tmp_path: Path) -> None:
    assert read_data(write_file(tmp_path / "a.csv", b'text\n"a, b"\nc;d\n')) == [{"text": "a, b"}, {"text": "c;d"}]


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "cp1252"])
def test_csv_of_any_encoding_is_read(tmp_path: Path, encoding: str) -> None:
    path = write_file(tmp_path / "a.csv", "text,résumé\nthe café,it is \u201cso\u201d\n".encode(encoding))
    assert read_data(path) == [{"text": "the café", "résumé": "it is \u201cso\u201d"}]


def test_nul_characters_in_csv_are_dropped_and_noted(tmp_path: Path) -> None:
    notes = Counter[str]()
    assert read_data(write_file(tmp_path / "a.csv", b"a,b\nx\0y,z\n"), notes) == [{"a": "xy", "b": "z"}]
    assert notes == {"NUL characters dropped": 1}


@pytest.mark.parametrize("separator", [",", "\t"])
def test_a_table_written_by_pandas_is_read(tmp_path: Path, separator: str) -> None:
    frame = pandas.DataFrame({"text": ['a "quote"', "two\nlines", "a,b\tc", ""], "label": [0, 1, 1, 0]})
    frame.to_csv(tmp_path / "a.csv", sep=separator)
    assert read_data(tmp_path / "a.csv") == [
        {"column 1": str(index), "text": text, "label": str(label)}
        for index, text, label in frame.itertuples(name=None)
    ]


cells = st.text(st.characters(exclude_categories=["Cs"], exclude_characters="\0"))
non_blank_cells = cells.filter(str.strip)  # blank rows are skipped


@settings(max_examples=60, deadline=None, suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(st.lists(st.tuples(non_blank_cells, cells), min_size=1, max_size=4), st.sampled_from(",\t;|"))
def test_any_correctly_quoted_table_is_read(tmp_path: Path, table: list[tuple[str, str]], delimiter: str) -> None:
    buffer = io.StringIO(newline="")
    csv.writer(buffer, delimiter=delimiter, quoting=csv.QUOTE_ALL).writerows([("a", "b"), *table])
    path = write_file(tmp_path / "a.csv", buffer.getvalue().encode())
    assert read_data(path) == [{"a": first, "b": second} for first, second in table]


@pytest.mark.parametrize(
    ("data", "message"),
    [
        (
            b"a,b\n1,2\n3,4,5\n",
            ":3: expected 2 values, got 3: ['3', '4', '5']\nhint: the columns are ['a', 'b'], separated by",
        ),
        (b'a,b\n"x\ny",1\n3\n', ":4: expected 2 values, got 1"),
        (b'a,b\n1,2\n"3,4\n5,6\n', ":3: invalid CSV: unexpected end of data\nhint: "),
        (b'a,b\n"3"x,4\n', ":2: invalid CSV: ',' expected after '\"'"),
        (b"a,b\n1\r2,3\n", ":2: invalid CSV: new-line character seen in unquoted field"),
        (b"a,b,a\n1,2,3\n", ": two columns are named 'a'"),
    ],
)
def test_a_malformed_table_raises_with_its_location(tmp_path: Path, data: bytes, message: str) -> None:
    path = write_file(tmp_path / "a.csv", data)
    assert get_read_error(path).startswith(f"{path}{message}")


@pytest.mark.parametrize("data", [b"", b"\n", b"a,b\n", b"a,b\r\n\r\n"])
def test_a_table_without_rows_is_an_error(tmp_path: Path, data: bytes) -> None:
    assert "contains no rows" in get_read_error(write_file(tmp_path / "a.csv", data))


# --- parquet -------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("compression", ["none", "snappy", "zstd", "gzip"])
def test_parquet_is_read_group_by_group(tmp_path: Path, compression: str) -> None:
    path = tmp_path / "a.parquet"
    table = pyarrow.Table.from_pylist(ROWS * 3)
    pyarrow.parquet.write_table(table, path, compression=compression, row_group_size=2)
    assert [(row.data, row.place) for row in read_rows(path)] == [
        (row, f"{path}:row {number}") for number, row in enumerate(ROWS * 3, start=1)
    ]


def test_parquet_is_detected_by_content_and_may_be_gzipped(tmp_path: Path) -> None:
    pandas.DataFrame({"text": ["a", "b"]}).to_parquet(tmp_path / "table")
    assert read_data(tmp_path / "table") == [{"text": "a"}, {"text": "b"}]
    compressed = write_file(tmp_path / "a.parquet.gz", gzip.compress((tmp_path / "table").read_bytes()))
    assert read_data(compressed) == [{"text": "a"}, {"text": "b"}]


@pytest.mark.parametrize("suffix", ["parquet", "arrow", "feather"])
def test_a_truncated_binary_table_raises(tmp_path: Path, suffix: str) -> None:
    path = tmp_path / f"a.{suffix}"
    table = pyarrow.table({"text": [f"row {number}" for number in range(50)]})
    if suffix == "parquet":
        pyarrow.parquet.write_table(table, path, row_group_size=10)
    elif suffix == "feather":
        pyarrow.feather.write_feather(table, str(path), chunksize=10)
    else:
        with pyarrow.ipc.new_stream(path, table.schema) as stream:
            stream.write_table(table, max_chunksize=10)
    content = path.read_bytes()
    assert len(read_data(path)) == 50
    for length in range(0, len(content), 8):
        assert f"a.{suffix}" in get_read_error(write_file(path, content[:length]))


def test_a_string_column_with_invalid_utf8_raises(tmp_path: Path) -> None:
    path = tmp_path / "a.parquet"
    column = pyarrow.array([b"caf\xe9"]).view(pyarrow.string())
    pyarrow.parquet.write_table(pyarrow.table({"text": column}), path)
    assert "is truncated or damaged, or is not a valid Parquet file" in get_read_error(path)


def test_a_parquet_suffix_on_another_kind_of_file_raises(tmp_path: Path) -> None:
    assert "is not a parquet file" in get_read_error(
        write_file(tmp_path / "a.parquet", b"version https://git-lfs.github.com/spec/v1")
    )


def test_a_parquet_file_without_rows_is_an_error(tmp_path: Path) -> None:
    pyarrow.parquet.write_table(pyarrow.table({"a": pyarrow.array([], pyarrow.string())}), tmp_path / "a.parquet")
    assert "contains no rows" in get_read_error(tmp_path / "a.parquet")


# --- Arrow ---------------------------------------------------------------------------------------------------------


def test_arrow_files_and_streams_are_read(tmp_path: Path) -> None:
    table = pyarrow.Table.from_pylist(ROWS)
    with pyarrow.ipc.new_file(tmp_path / "file.arrow", table.schema) as file:
        file.write_table(table, max_chunksize=1)
    with pyarrow.ipc.new_stream(tmp_path / "stream.arrow", table.schema) as stream:
        stream.write_table(table, max_chunksize=1)
    pyarrow.feather.write_feather(table, str(tmp_path / "a.feather"))
    for name in ("file.arrow", "stream.arrow", "a.feather"):
        path = tmp_path / name
        assert [(row.data, row.place) for row in read_rows(path)] == [
            (ROWS[0], f"{path}:row 1"),
            (ROWS[1], f"{path}:row 2"),
        ]


@pytest.mark.parametrize("form", ["file", "stream", "folder"])
def test_an_out_of_bounds_string_offset_in_an_arrow_file_raises(tmp_path, form):
    dataset = datasets.Dataset.from_dict({"text": ["one", "three", "seventy"]})
    dataset.save_to_disk(str(tmp_path))
    (path,) = tmp_path.glob("*.arrow")
    if form == "file":
        pyarrow.feather.write_feather(dataset.data.table, str(path), compression="uncompressed")
    path.write_bytes(path.read_bytes().replace(struct.pack("<4i", 0, 3, 8, 15), struct.pack("<4i", 0, 3, 1 << 30, 15)))
    with pytest.raises(DataError, match="out of bounds"):
        list(saved_rows(tmp_path, Counter(), heldout=False, prefer=()) if form == "folder" else read_rows(path))


def test_the_arrow_file_of_a_saved_dataset_is_read(tmp_path: Path) -> None:
    datasets.Dataset.from_list(ROWS).save_to_disk(str(tmp_path))
    (path,) = tmp_path.glob("*.arrow")
    assert read_data(path) == ROWS


@pytest.mark.parametrize("end", ["\r", "\r\n", "\r\r\n", "\n"])
def test_a_cell_keeps_its_line_feed_with_any_line_ending(tmp_path, end):
    path = write_file(tmp_path / "a.csv", end.join(["a,b", '"one\ntwo",x', "three,y", ""]).encode())
    assert read_data(path) == [{"a": "one\ntwo", "b": "x"}, {"a": "three", "b": "y"}]

"""Tests for reading rows from JSON, JSON Lines and LMFlow files, and for the errors that malformed files raise."""

from collections import Counter
from pathlib import Path
from typing import Any

import pytest

from fairlead.data.sources import read_rows, read_source, write_jsonl
from fairlead.errors import DataError


def read_data(path: Path) -> list[dict[str, Any]]:
    return [row.data for row in read_rows(path)]


def get_read_error(path: Path) -> str:
    with pytest.raises(DataError) as caught:
        list(read_rows(path))
    return str(caught.value)


def write_file(path: Path, data: bytes) -> Path:
    path.write_bytes(data)
    return path


def test_json_lines_carry_their_file_and_line(tmp_path: Path) -> None:
    path = write_file(tmp_path / "a.jsonl", b'{"a": 1}\n\n  \r\n{"a": 2}')
    assert [(row.data, row.place) for row in read_rows(path)] == [
        ({"a": 1}, f"{path}:1"),
        ({"a": 2}, f"{path}:4"),
    ]


def test_a_byte_order_mark_and_windows_line_endings_are_ignored(tmp_path: Path) -> None:
    path = write_file(tmp_path / "a.jsonl", b'\xef\xbb\xbf{"a": "x"}\r\n{"a": "y"}\r\n')
    assert read_data(path) == [{"a": "x"}, {"a": "y"}]
    assert read_data(write_file(tmp_path / "b.json", b'\xef\xbb\xbf[{"a": "x"}]\r\n')) == [{"a": "x"}]


def test_unicode_line_separators_inside_a_string_do_not_end_a_row(tmp_path: Path) -> None:
    text = "one\u0085two\u2028three\u2029four\u000b\u000c\u001c"
    path = tmp_path / "a.jsonl"
    assert write_jsonl(path, [{"a": text}]) == 1
    assert read_data(path) == [{"a": text}]
    assert read_data(write_file(tmp_path / "a.txt", "x\u0085\ry\r\nz\u2028\n".encode())) == [
        {"text": "x\u0085\ry"},
        {"text": "z\u2028"},
    ]


def test_a_json_file_may_contain_an_array_an_object_or_json_lines(tmp_path: Path) -> None:
    array = write_file(tmp_path / "array.json", b'[\n  {"a": [1,\n 2]},\n\n  {"b": "],"}, {"c": {}}\n]\n')
    assert [(row.data, row.place) for row in read_rows(array)] == [
        ({"a": [1, 2]}, f"{array}:2"),
        ({"b": "],"}, f"{array}:5"),
        ({"c": {}}, f"{array}:5"),
    ]
    single_object = write_file(tmp_path / "object.json", b'\n{"type": "x",\n "instances": {}}')
    assert [(row.data, row.place) for row in read_rows(single_object)] == [
        ({"type": "x", "instances": {}}, f"{single_object}:2")
    ]
    assert read_data(write_file(tmp_path / "lines.json", b'{"a": 1}\n{"a": 2}\n')) == [{"a": 1}, {"a": 2}]


def test_rows_are_read_lazily(tmp_path: Path) -> None:
    rows = read_rows(write_file(tmp_path / "a.jsonl", b'{"a": 1}\nbroken'))
    assert next(rows).data == {"a": 1}
    with pytest.raises(DataError):
        next(rows)


def test_a_missing_file_is_reported_immediately_with_the_closest_name(tmp_path: Path) -> None:
    write_file(tmp_path / "train.jsonl", b"{}")
    with pytest.raises(DataError, match=r"tran\.jsonl does not exist\nhint: .*train\.jsonl"):
        read_rows(tmp_path / "tran.jsonl")


def test_a_folder_raises_and_lists_its_files(tmp_path: Path) -> None:
    write_file(tmp_path / "train.jsonl", b"{}")
    with pytest.raises(DataError, match=r"is a folder, but a file is expected\n.*train\.jsonl"):
        read_rows(tmp_path)


def test_an_unknown_suffix_raises_and_lists_the_supported_ones(tmp_path: Path) -> None:
    with pytest.raises(DataError, match=r"(?s)no known format.*\.jsonl"):
        read_rows(write_file(tmp_path / "a.docx", b"a,b"))
    with pytest.raises(DataError, match=r"is in an unsupported spreadsheet format\nhint: save it as .xlsx or as CSV"):
        read_rows(write_file(tmp_path / "a.xls", b"a,b"))


@pytest.mark.parametrize("data", [b"", b"\n\n", b"\xef\xbb\xbf", b" \r\n"])
@pytest.mark.parametrize("name", ["a.jsonl", "a.json", "a.txt"])
def test_an_empty_file_is_an_error(tmp_path: Path, name: str, data: bytes) -> None:
    assert "contains no rows" in get_read_error(write_file(tmp_path / name, data))


@pytest.mark.parametrize(
    ("name", "data", "location"),
    [
        ("a.jsonl", b'{"a": "ok"}\n{"a": "caf\xe9"}\n', ":2: byte 0xe9 "),
        ("a.json", b'[{"a": "ok"},\n {"a": "caf\xe9"}]\n', ":2: byte 0xe9 "),
        ("a.ndjson", b'\xef\xbb\xbf{"a": "ok"}\n{"a": "caf\xe9"}\n', ":2: byte 0xe9 "),
    ],
)
def test_json_that_is_not_utf8_raises_with_its_location(tmp_path: Path, name: str, data: bytes, location: str) -> None:
    message = get_read_error(write_file(tmp_path / name, data))
    assert location in message
    assert "iconv" in message


def test_utf16_json_is_read(tmp_path: Path) -> None:
    path = write_file(tmp_path / "a.jsonl", '{"a": "é"}\n{"a": 2}\n'.encode("utf-16"))
    assert [row.data for row in read_rows(path)] == [{"a": "é"}, {"a": 2}]


@pytest.mark.parametrize(
    ("name", "data", "line"),
    [
        ("a.jsonl", b'{"a": 1}\n{"a": \n{"a": 3}\n', 2),
        ("a.jsonl", b"{'a': 1}\n", 1),
        ("a.jsonl", b'{"a": 1}\n{"a": 2} {"a": 3}\n', 2),
        ("a.json", b'[{"a": 1},\n {"a": 2}\n {"a": 3}]', 2),
        ("a.json", b'[{"a": 1},\n {"a": 2}', 2),
        ("a.json", b'[{"a": 1},\n {"a":\n tru}]', 3),
        ("a.json", b'{"a":\n 1', 2),
        ("a.json", b"\n\nnonsense", 3),
    ],
)
def test_malformed_json_raises_with_its_location(tmp_path: Path, name: str, data: bytes, line: int) -> None:
    path = write_file(tmp_path / name, data)
    assert get_read_error(path).startswith(f"{path}:{line}: ")


def test_text_after_an_array_is_an_error(tmp_path: Path) -> None:
    assert "after the end" in get_read_error(write_file(tmp_path / "a.json", b'[{"a": 1}]\n[{"a": 2}]'))


@pytest.mark.parametrize(
    ("name", "data"),
    [
        ("a.jsonl", b'{"a": 1}\n["x"]\n'),
        ("a.json", b'[{"a": 1},\n["x"]]'),
    ],
)
def test_a_row_that_is_not_an_object_raises_with_its_type(tmp_path: Path, name: str, data: bytes) -> None:
    path = write_file(tmp_path / name, data)
    assert get_read_error(path).startswith(f"{path}:2: expected a JSON object, got list '[\"x\"]'")


def test_a_complete_surrogate_pair_is_read_as_one_character(tmp_path: Path) -> None:
    path = write_file(tmp_path / "a.jsonl", rb'{"a": "\ud83d\ude00", "b": "\\ud83d"}')
    assert read_data(path) == [{"a": "😀", "b": "\\ud83d"}]


def test_a_lone_surrogate_raises_with_its_location(tmp_path: Path) -> None:
    path = write_file(tmp_path / "a.jsonl", b'{"a": 1}\n{"a": ["x\\uD83D y"]}\n')
    assert get_read_error(path).startswith(f"{path}:2: the row contains a lone surrogate, '\\ud83d'")


# --- LMFlow --------------------------------------------------------------------------------------------------------


def test_each_lmflow_instance_is_a_row_with_the_type_of_its_file(tmp_path: Path) -> None:
    path = write_file(tmp_path / "a.json", b'{"type": "text2text",\n "instances": [{"input": "a"}, {"input": "b"}]}')
    assert [(row.data, row.kind, row.place) for row in read_rows(path)] == [
        ({"input": "a"}, "text2text", f"{path}:1 instance 1"),
        ({"input": "b"}, "text2text", f"{path}:1 instance 2"),
    ]
    one_line = write_file(tmp_path / "b.json", b'{"instances": [{"text": "c"}], "type": "text_only"}\n')
    assert [(row.data, row.kind) for row in read_rows(one_line)] == [({"text": "c"}, "text_only")]
    assert [row.kind for row in read_rows(write_file(tmp_path / "c.jsonl", b'{"type": "x"}'))] == [None]


def test_an_lmflow_file_without_instances_raises(tmp_path: Path) -> None:
    assert "contains no rows" in get_read_error(
        write_file(tmp_path / "a.json", b'{"type": "text_only", "instances": []}')
    )


def test_an_instance_that_is_not_an_object_raises_with_its_location(tmp_path: Path) -> None:
    message = get_read_error(write_file(tmp_path / "a.json", b'{"type": "text_only", "instances": [{}, "b"]}'))
    assert ":1 instance 2: expected a JSON object, got str 'b'" in message


def test_a_folder_of_lmflow_files_is_read_in_sorted_order(tmp_path: Path) -> None:
    for name in ("b", "a"):
        write_file(
            tmp_path / f"{name}.json", b'{"type": "%s", "instances": [{"text": "%s"}]}' % (b"t" + name.encode(), b"x")
        )
    assert [row.kind for row in read_source(str(tmp_path))] == ["ta", "tb"]


# --- unusual content -----------------------------------------------------------------------------------------------


def test_nul_characters_in_json_are_kept_and_noted(tmp_path: Path) -> None:
    notes = Counter[str]()
    path = write_file(tmp_path / "a.jsonl", b'{"a": "x\\u0000y"}\n{"a": "x\0y"}\n{"a": "\\\\u0000"}\n')
    assert [row.data["a"] for row in read_rows(path, notes)] == ["x\0y", "x\0y", "\\u0000"]
    assert notes == {"rows with NUL characters, kept": 2}


def test_raw_control_characters_in_json_are_kept(tmp_path: Path) -> None:
    path = write_file(tmp_path / "a.json", b'[{"a": "x\ty"},\n {"a": "x\ny"}]')
    assert read_data(path) == [{"a": "x\ty"}, {"a": "x\ny"}]


def test_a_block_of_nul_bytes_raises(tmp_path: Path) -> None:
    path = write_file(tmp_path / "a.jsonl", b'{"a": 1}\n' + bytes(64) + b"\n")
    assert get_read_error(path).startswith(f"{path}:2: invalid JSON")


@pytest.mark.sample("a.csv")
@pytest.mark.parametrize("name", ["a.jsonl", "a.json", "a.txt", "a.csv"])
def test_a_row_of_ten_megabytes_is_read(tmp_path: Path, name: str) -> None:
    text = "ab c" * 2_500_000
    data = {"a.txt": text, "a.csv": f'"text"\n"{text}"', "a.json": f'[{{"text": "{text}"}}]'}
    path = write_file(tmp_path / name, data.get(name, f'{{"text": "{text}"}}\n').encode())
    (row,) = read_data(path)
    assert row == {"text": text}


def test_a_json_array_in_a_jsonl_file_is_read_as_an_array(tmp_path: Path) -> None:
    assert read_data(write_file(tmp_path / "a.jsonl", b'[\n {"a": 1},\n {"a": 2}\n]')) == [{"a": 1}, {"a": 2}]


def test_json_is_detected_by_content_regardless_of_the_file_name(tmp_path: Path) -> None:
    assert read_data(write_file(tmp_path / "part-00000", b'{"a": 1}\n{"a": 2}\n')) == [{"a": 1}, {"a": 2}]
    assert read_data(write_file(tmp_path / "a.JSON", b'{"a":\n 1}')) == [{"a": 1}]
    assert read_data(write_file(tmp_path / "object", b'{\n "a": 1\n}')) == [{"a": 1}]
    assert read_data(write_file(tmp_path / "data.v1", b'\xef\xbb\xbf [{"a": 1}]')) == [{"a": 1}]

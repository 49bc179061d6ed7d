"""Tests for reading compressed files and text in different encodings."""

import bz2
import gzip
import lzma
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pyarrow
import pytest

from fairlead.data.sources import read_rows
from fairlead.errors import DataError


def read_data(path: Path, notes: Counter[str] | None = None) -> list[dict[str, Any]]:
    return [row.data for row in read_rows(path, notes)]


def read_texts(path: Path, notes: Counter[str] | None = None) -> list[str]:
    return [row["text"] for row in read_data(path, notes)]


def write_file(path: Path, data: bytes) -> Path:
    path.write_bytes(data)
    return path


def compress_zstd(data: bytes) -> bytes:
    return pyarrow.compress(data, codec="zstd", asbytes=True)


# --- compression ---------------------------------------------------------------------------------------------------

COMPRESSORS = [("gz", gzip.compress), ("bz2", bz2.compress), ("xz", lzma.compress), ("zst", compress_zstd)]
LINES = b"".join(b'{"a": %d}\n' % number for number in range(200))


@pytest.mark.parametrize(("suffix", "compress"), COMPRESSORS)
def test_compression_is_detected_by_content(tmp_path: Path, suffix: str, compress: Callable[[bytes], bytes]) -> None:
    expected = [{"a": number} for number in range(200)]
    assert read_data(write_file(tmp_path / f"a.jsonl.{suffix}", compress(LINES))) == expected
    assert read_data(write_file(tmp_path / "b.jsonl", compress(LINES))) == expected
    assert read_data(write_file(tmp_path / f"c.jsonl.{suffix}", LINES)) == expected
    two_parts = compress(LINES[:700]) + compress(LINES[700:])
    assert read_data(write_file(tmp_path / f"d.jsonl.{suffix}", two_parts)) == expected


@pytest.mark.parametrize(("suffix", "compress"), COMPRESSORS)
def test_a_truncated_compressed_file_raises_with_its_name(
    tmp_path: Path, suffix: str, compress: Callable[[bytes], bytes]
) -> None:
    compressed = compress(LINES)
    path = tmp_path / f"a.jsonl.{suffix}"
    for length in range(6, len(compressed), 7):
        with pytest.raises(DataError, match=rf"a\.jsonl\.{suffix} is truncated or damaged"):
            read_data(write_file(path, compressed[:length]))


@pytest.mark.parametrize(("suffix", "compress"), COMPRESSORS)
def test_a_damaged_compressed_file_is_an_error(tmp_path: Path, suffix: str, compress: Callable[[bytes], bytes]) -> None:
    compressed = bytearray(compress(LINES))
    compressed[len(compressed) // 4 : -len(compressed) // 4] = b"\xff" * len(
        compressed[len(compressed) // 4 : -len(compressed) // 4]
    )
    with pytest.raises(DataError):
        read_data(write_file(tmp_path / f"a.jsonl.{suffix}", bytes(compressed)))


def test_a_gzip_file_with_a_wrong_checksum_is_an_error(tmp_path: Path) -> None:
    compressed = bytearray(gzip.compress(LINES))
    compressed[-8] ^= 1
    with pytest.raises(DataError, match="is truncated or damaged"):
        read_data(write_file(tmp_path / "a.jsonl.gz", bytes(compressed)))


# --- encodings of text ---------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("data", "lines", "notes"),
    [
        ("café\nnaïve\n".encode(), ["café", "naïve"], {}),
        ("café\n".encode("utf-8-sig"), ["café"], {}),
        ("café\r\n\u4f60\n".encode("utf-16"), ["café", "\u4f60"], {}),
        (b"\xfe\xff" + "caf\u0a0a\n\u4f60".encode("utf-16-be"), ["caf\u0a0a", "\u4f60"], {}),
        (b"The caf\xe9 is \x93so\x94\nplain", ["The café is \u201cso\u201d", "plain"], {"files decoded as cp1252": 1}),
        ("BMW\u2019s café\n".encode(), ["BMW\u2019s café"], {}),
        ("café\0\0\0\0\0\0\0\0\0\nplain\n".encode(), ["café", "plain"], {"NUL characters dropped": 9}),
        ("one\rcafé\r".encode("utf-16"), ["one", "café"], {}),
        (b"a\0b\0\nc\n\0\n", ["ab", "c"], {"NUL characters dropped": 3}),
        ("x\u0085y\rz\u2028\r\n\f\n".encode(), ["x\u0085y\rz\u2028", "\f"], {}),
    ],
)
def test_text_of_any_encoding_is_read_line_by_line(
    tmp_path: Path, data: bytes, lines: list[str], notes: dict[str, int]
) -> None:
    actual_notes = Counter[str]()
    assert read_texts(write_file(tmp_path / "a.txt", data), actual_notes) == lines
    assert actual_notes == notes


@pytest.mark.parametrize(
    ("encoding", "text"),
    [
        ("utf-8", "It costs 5 €."),
        ("cp1252", "It costs £5."),
        ("cp1250", "Stolicą Polski jest Warszawa; Łódź leży pośrodku."),
        ("cp1251", "Столица Франции - Париж."),
        ("gb18030", "法国的首都是巴黎。"),
        ("cp932", "その資料は C:\\data にありますので、確認してください。"),
    ],
)
@pytest.mark.parametrize("num_bytes", [1000, 2**20 - 11, 3 * 2**20])
def test_a_streamed_file_whose_first_accent_comes_late_is_read(
    tmp_path: Path, encoding: str, text: str, num_bytes: int
) -> None:
    english = ("The weather was fine, and we walked to the station. " * 2**16)[:num_bytes]
    lines = [english, text, text, text, english[:5000]]
    path = write_file(tmp_path / "a.txt.zst", compress_zstd("\n".join(lines).encode(encoding)))
    assert read_texts(path) == lines


def test_a_line_in_another_encoding_raises_with_its_location(tmp_path: Path) -> None:
    data = b"plain\n" * 200_000 + "Un café, por favor.\n".encode() * 500 + b"Un caf\xe9, por favor.\n"
    with pytest.raises(DataError, match=r"a\.txt:200501: byte 0xe9 .*utf-8"):
        read_texts(write_file(tmp_path / "a.txt", data))


def test_a_binary_file_raises_with_its_name(tmp_path: Path) -> None:
    with pytest.raises(DataError, match=r"a\.txt:2: byte 0x80"):
        read_texts(write_file(tmp_path / "a.txt", bytes(range(256))))


def test_line_numbers_include_blank_lines(tmp_path: Path) -> None:
    path = write_file(tmp_path / "a.txt", b"\n \r\nx\n\ny")
    assert [(row.data["text"], row.place) for row in read_rows(path)] == [("x", f"{path}:3"), ("y", f"{path}:5")]


def test_utf16_that_is_truncated_inside_a_character_raises(tmp_path: Path) -> None:
    with pytest.raises(DataError, match=r"a\.txt:1: .*utf-16"):
        read_texts(write_file(tmp_path / "a.txt", "ab\n".encode("utf-16")[:-1]))


def test_text_is_read_lazily(tmp_path: Path) -> None:
    rows = read_rows(write_file(tmp_path / "a.txt.gz", gzip.compress((b"word\n" + b"x" * 994 + b"\n") * 5000)[:-1000]))
    assert next(rows).data == {"text": "word"}
    with pytest.raises(DataError, match="truncated"):
        list(rows)


@pytest.mark.parametrize(
    ("encoding", "text"),
    [
        ("cp1256", "ما هو سعر هذا المنتج؟"),
        ("cp1255", "מה המחיר של המוצר הזה"),
        ("cp874", "สินค้านี้ราคาเท่าไหร่"),
        ("cp1257", "Kiek kainuoja šis produktas? Ačiū, dvidešimt eurų už šią prekę."),
        ("cp1257", "Cik maksā šī prece? Paldies, ļoti ērti un lēti."),
        ("euc_jp", "この商品の値段はいくらですか。"),
        ("big5", "這個產品的價格是多少"),
    ],
)
def test_a_code_page_of_any_region_gives_its_text_and_a_note(tmp_path: Path, encoding: str, text: str) -> None:
    lines = [f"{text} {number}" for number in range(5)]
    notes = Counter[str]()
    assert read_texts(write_file(tmp_path / "a.txt", "\n".join(lines).encode(encoding)), notes) == lines
    assert [note.startswith("files decoded as") for note in notes] == [True]

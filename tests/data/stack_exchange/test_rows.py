"""Tests for reading the rows of a dump's XML table, compared with what ElementTree reads."""

import re
from pathlib import Path
from tempfile import TemporaryDirectory
from xml.etree import ElementTree
from xml.sax.saxutils import quoteattr

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from fairlead.data.prepare.stack_exchange import rows as reader
from fairlead.data.sources import Counts
from fairlead.errors import DataError


def read(path: Path, on_error: str = "stop", size: int = 1 << 20) -> tuple[list[dict[str, str]], Counts]:
    counts = Counts()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(reader, "_BLOCK_BYTES", size)
        rows = list(reader.read_table(path, "posts", counts, on_error))
    assert counts.read == len(rows) + counts.dropped.total()
    return rows, counts


def write_posts(folder: Path, content: str | bytes) -> Path:
    path = folder / "Posts.xml"
    path.write_bytes(content if isinstance(content, bytes) else content.encode())
    return path


ROWS = '<row Id="1" Body="a" />\n<row Id="2" Body="b" />\n<row Id="3" Body="c" />\n'

characters = st.characters(codec="utf-8", exclude_characters="\ufffe\uffff", exclude_categories=["Cc", "Cs"])
values = st.lists(st.one_of(characters, st.sampled_from([*"&<>\"'\n\r\t;", "&amp;", "&#xA;", "$"])), max_size=12).map(
    "".join
)
tables = st.lists(st.dictionaries(st.sampled_from(["Id", "Body", "Title", "Tags"]), values, min_size=1), max_size=6)


@pytest.mark.slow
@settings(deadline=None)
@given(tables, st.integers(1, 400), st.sampled_from(["\n", "\r\n", "", "\n\t "]), st.sampled_from([" ", "\n"]))
def test_rows_match_elementtree_wherever_the_file_is_split(
    table: list[dict[str, str]], size: int, end: str, between: str
) -> None:
    lines = (between.join(f"{name}={quoteattr(value)}" for name, value in row.items()) for row in table)
    text = "<posts>" + end + "".join(f"<row {line} />{end}" for line in lines) + "</posts>" + end
    with TemporaryDirectory() as folder:
        path = write_posts(Path(folder), "\ufeff" + text)
        rows, counts = read(path, size=size)
    assert rows == [row.attrib for row in ElementTree.fromstring(text)] == table
    assert counts.as_dict() == {"read": len(table), "kept": 0, "dropped": {}, "notes": {}}


@pytest.mark.parametrize(
    "row",
    [
        "<row Id='1' Body='it&apos;s \"a\" > b'/>",
        '<row  Id = "1"\n\tBody="x &#65;&#x42; &#xA;y">\n</row>',
        '<row Id="1" Body="a\nb\tc"></row>',
        '<row Id="1" Body="é&#x1F600;" /> <!-- <b> --> <row Id="2"/><row\nId="3"/>',
    ],
)
def test_equivalent_xml_syntax_is_accepted(tmp_path: Path, row: str) -> None:
    text = f"<?xml version='1.0'?><!-- a dump --><posts>{row}</posts>"
    assert read(write_posts(tmp_path, text))[0] == [row.attrib for row in ElementTree.fromstring(text)]


def test_characters_that_xml_forbids_are_removed_and_noted(tmp_path: Path) -> None:
    path = write_posts(tmp_path, f'<posts>{ROWS}<row Id="4" Body="a\0b&#x1F;c&#0;d&#xD800;\x07" /></posts>')
    rows, counts = read(path)
    assert rows[-1] == {"Id": "4", "Body": "abcd"}
    assert counts.notes == {"row with characters that XML forbids, which were removed": 1}


def test_a_table_may_be_empty(tmp_path: Path) -> None:
    for text in ("<posts></posts>", "<posts />\n", "\ufeff<?xml version='1.0'?>\r\n<posts>\r\n</posts>\r\n"):
        assert read(write_posts(tmp_path, text))[0] == []


BROKEN = [
    '<row Id="4" Body="a < b" />',
    '<row Id="4" Body="cut of',
    '<row Id="4" Body="x" Body="y" />',
    '<row Id="4" Body="&nbsp;" />',
    '<row Id="4" Body="&#xZZ;" />',
    '<row Id="4" />\ngarbage </b>',
    "<row Id=4 />",
    b'<row Id="4" Body="\xff" />'.decode("latin-1"),
]


@pytest.mark.parametrize("broken", BROKEN)
def test_broken_xml_raises_with_its_line_number_or_is_skipped(tmp_path: Path, broken: str) -> None:
    data = f"<posts>\n{ROWS}".encode() + broken.encode("latin-1") + f"\n{ROWS}</posts>".encode()
    path = write_posts(tmp_path, data)
    with pytest.raises(ElementTree.ParseError):
        ElementTree.fromstring(data)
    with pytest.raises(DataError, match=r"Posts\.xml:[56]: not valid XML for a data dump: .*\nhint: .*on_error=skip"):
        read(path)
    for size in (1 << 20, 40):
        rows, counts = read(path, "skip", size)
        assert [row["Id"] for row in rows] == ["1", "2", "3", "1", "2", "3"]
        assert counts.dropped == {"broken XML": 1}
        assert counts.notes == {f"broken XML in {tmp_path.name}/Posts.xml": 1}


def test_a_truncated_file_raises_or_is_read_up_to_its_last_complete_row(tmp_path: Path) -> None:
    full_content = f"<posts>\n{ROWS}</posts>".encode()
    for length in range(len(full_content) - 1):
        path = write_posts(tmp_path, full_content[:length])
        with pytest.raises(DataError, match=r"Posts\.xml:\d: not valid XML for a data dump"):
            read(path)
        if b"<row " in full_content[:length]:
            rows, counts = read(path, "skip")
            # If the file ends inside the next tag's name, that part is skipped together with the row before it.
            kept = full_content[:length]
            ends_in_name = re.search(rb"<[/\w]*$", kept) is not None
            assert len(rows) == kept.count(b"/>") - ends_in_name
            assert counts.notes[f"{tmp_path.name}/Posts.xml is cut off"] == 1


@pytest.mark.parametrize("text", ["", "{}", "<html><row /></html>", "<postlinks></postlinks>", "\x1f\x8b"])
def test_a_file_that_is_not_a_posts_table_raises_even_when_errors_are_skipped(tmp_path: Path, text: str) -> None:
    for on_error in ("stop", "skip"):
        with pytest.raises(DataError, match="it does not begin with <posts>"):
            read(write_posts(tmp_path, text), on_error)

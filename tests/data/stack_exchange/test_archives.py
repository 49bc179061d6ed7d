"""Tests for archives, interruptions and invalid dumps."""

import subprocess
import sys
from pathlib import Path

import py7zr
import pytest
from tests.data.stack_exchange.dumps import (
    make_thread,
    prepare_dump,
    read_folder_bytes,
    write_dump,
    write_duplicate_links,
    write_many_threads,
)

from fairlead.data.prepare.stack_exchange import StackExchangeOptions, posts_files
from fairlead.errors import ConfigError, DataError


def test_a_failed_conversion_names_its_first_invalid_row_and_leaves_nothing_that_is_reused(tmp_path: Path) -> None:
    path = write_many_threads(tmp_path / "site", 12) / "Posts.xml"
    path.write_bytes(path.read_bytes().replace(b'Title="T7"', b'Title="<"').replace(b'Title="T31"', b'Title="<"'))
    with pytest.raises(DataError, match=r"Posts\.xml:9: not valid XML for a data dump: Unescaped '<'"):
        prepare_dump(path.parent, tmp_path / "out")
    counts = prepare_dump(path.parent, tmp_path / "out", on_error="skip")
    assert counts["dropped"] == {"answer without its question": 4, "broken XML": 2}
    assert counts["notes"]["broken XML in site/Posts.xml"] == 2


@pytest.mark.sample("names0")
@pytest.mark.parametrize("names", [("site.7z",), ("site-Posts.7z", "site-PostLinks.7z", "site-Votes.7z")])
def test_archives_are_unpacked_in_the_work_folder(tmp_path: Path, names: tuple[str, ...]) -> None:
    folder = write_many_threads(tmp_path / "plain" / "site")
    write_duplicate_links(folder, (4, 10), (7, 13), (16, 19), (22, 25))
    counts = prepare_dump(folder, tmp_path / "expected")
    archive_dir = tmp_path / "packed"
    archive_dir.mkdir()
    for name in names:
        with py7zr.SevenZipFile(archive_dir / name, "w") as archive:
            for file in folder.iterdir():
                if len(names) == 1 or file.stem in name:
                    archive.write(file, file.name)
    assert [file.name for file in posts_files(archive_dir)] == sorted(set(names) - {"site-Votes.7z"})
    assert prepare_dump(archive_dir, tmp_path / "out") == counts
    assert read_folder_bytes(tmp_path / "out") == read_folder_bytes(tmp_path / "expected")
    if len(names) == 1:
        assert prepare_dump(archive_dir / "site.7z", tmp_path / "again") == counts


def test_unusable_archives_raise_descriptive_errors(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path = tmp_path / "site.7z"
    with py7zr.SevenZipFile(path, "w") as archive:
        archive.write(write_dump(tmp_path / "site", *make_thread(1, 0, 1)) / "Posts.xml", "Other.xml")
    with pytest.raises(DataError, match=r"site\.7z contains no Posts\.xml"):
        prepare_dump(path, tmp_path / "out")
    archive_bytes = path.read_bytes()
    for data in (b"", b"no archive", archive_bytes[:-10], archive_bytes[: len(archive_bytes) // 2]):
        path.write_bytes(data)
        with pytest.raises(DataError, match=r"site\.7z is truncated, damaged or not a 7z archive"):
            prepare_dump(path, tmp_path / "out2")
    monkeypatch.setitem(sys.modules, "py7zr", None)
    with pytest.raises(DataError, match=r"py7zr is not installed\nhint: run pip install py7zr"):
        prepare_dump(path, tmp_path / "out3")


def test_a_folder_without_posts_reports_what_is_missing(tmp_path: Path) -> None:
    with pytest.raises(DataError, match=r"no Posts\.xml or \.7z dump archive"):
        posts_files(tmp_path)
    write_duplicate_links(tmp_path / "site", (1, 2))
    with pytest.raises(DataError, match=r"no Posts\.xml or \.7z dump archive"):
        posts_files(tmp_path)
    with pytest.raises(DataError, match="does not exist"):
        posts_files(tmp_path / "nowhere")


def test_invalid_options_are_rejected() -> None:
    for options in ({"sft": "best"}, {"on_error": "ignore"}, {"max_pairs": 0}, {"finetune": 0.5}, {"rl": -0.15}):
        with pytest.raises(ConfigError):
            StackExchangeOptions(**options)  # type: ignore[arg-type]


def test_importing_the_module_loads_no_heavy_dependencies() -> None:
    code = (
        "import sys, fairlead.data.prepare.stack_exchange; "
        "print(*({'numpy', 'pyarrow', 'lxml', 'torch'} & set(sys.modules)))"
    )
    assert subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True).stdout == "\n"

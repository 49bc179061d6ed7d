"""Tests that part sizes, worker processes, archives and interruptions do not change the prepared output."""

import os
import signal
import subprocess
import sys
import textwrap
from collections import Counter
from pathlib import Path
from typing import Any

import py7zr
import pytest
from tests.data.stack_exchange.dumps import (
    make_thread,
    prepare_dump,
    read_folder_bytes,
    read_output,
    write_dump,
    write_duplicate_links,
    write_many_threads,
)

from fairlead.data.prepare.stack_exchange import StackExchangeOptions, posts_files, processes, run
from fairlead.errors import ConfigError, DataError


@pytest.mark.slow
def test_output_does_not_depend_on_the_number_of_workers_or_the_location(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, small_parts: None
) -> None:
    monkeypatch.setattr(run, "MAX_SINGLE_PROCESS_BYTES", 0)
    folder = write_many_threads(tmp_path / "one" / "site", 12)
    counts = prepare_dump(folder, tmp_path / "out-1", workers=1)
    (tmp_path / "two").mkdir()
    folder.rename(tmp_path / "two" / "site")
    assert prepare_dump(tmp_path / "two" / "site", tmp_path / "out-3", workers=3) == counts
    assert read_folder_bytes(tmp_path / "out-1") == read_folder_bytes(tmp_path / "out-3")


def test_rows_do_not_depend_on_the_size_of_the_parts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    folder, results = write_many_threads(tmp_path / "site", 20), []
    for size in (10**6, 2000, 900):
        monkeypatch.setattr(run, "PART_BYTES", (size, size))
        counts, out = prepare_dump(folder, tmp_path / str(size)), tmp_path / str(size)
        results.append((counts, {p.name: sorted(map(str, read_output(out, p.stem))) for p in out.iterdir()}))
    assert results[0] == results[1] == results[2]


KILL_SCRIPT = """
    import os, signal, sys
    from pathlib import Path
    from fairlead.data.prepare.stack_exchange import processes, run
    from tests.data.stack_exchange.dumps import prepare_dump
    done, call = 0, processes._run_task
    def kill_at(what):
        global done
        if done == int(sys.argv[3]):
            os.kill(os.getpid(), signal.SIGKILL)
        call(what)
        done += 1
    processes._run_task, run.PART_BYTES = kill_at, (700, 700)
    prepare_dump(Path(sys.argv[1]), Path(sys.argv[2]))
"""


@pytest.mark.slow
@pytest.mark.parametrize("finished", [0, 3, 12, 22, 30])
def test_a_killed_preparation_resumes_where_it_stopped(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, small_parts: None, finished: int
) -> None:
    folder, calls, call = write_many_threads(tmp_path / "site", 20), Counter[str](), processes._run_task
    write_duplicate_links(folder, (4, 10))

    def count_task(task: processes.Call) -> None:
        calls[task[0].__name__] += 1
        call(task)

    monkeypatch.setattr(processes, "_run_task", count_task)
    counts = prepare_dump(folder, tmp_path / "whole")
    total = calls.total()
    assert total > 30 and len(calls) == 6
    calls.clear()

    code = textwrap.dedent(KILL_SCRIPT)
    command = [sys.executable, "-c", code, str(folder), str(tmp_path / "out"), str(finished)]
    assert subprocess.run(command, check=False).returncode == -signal.SIGKILL
    assert prepare_dump(folder, tmp_path / "out") == counts
    assert calls.total() == total - finished
    assert read_folder_bytes(tmp_path / "out") == read_folder_bytes(tmp_path / "whole")


def test_partial_work_from_different_inputs_is_not_reused(tmp_path: Path) -> None:
    folder = write_many_threads(tmp_path / "site", 4)
    code = textwrap.dedent(KILL_SCRIPT)
    subprocess.run([sys.executable, "-c", code, str(folder), str(tmp_path / "out"), "5"], check=False)
    assert (tmp_path / "out" / ".work").exists()
    write_many_threads(folder, 5)
    counts = prepare_dump(folder, tmp_path / "out", seed=3)
    assert counts == prepare_dump(folder, tmp_path / "other", seed=3)
    assert read_folder_bytes(tmp_path / "out") == read_folder_bytes(tmp_path / "other")


def test_a_killed_worker_raises_instead_of_hanging(tmp_path: Path) -> None:
    calls = [(_kill_self, tmp_path / str(number)) for number in range(3)]
    with (
        pytest.raises(DataError, match=r"a worker process was killed while reading, probably .* memory\nhint: run"),
        processes.open_workers(2, tmp_path) as run_pass,
    ):
        run_pass("reading", calls)


def _kill_self(target: Path) -> dict[str, Any]:
    os.kill(os.getpid(), signal.SIGKILL)
    return {}


@pytest.mark.slow
def test_the_error_of_the_first_failing_byte_range_is_reported(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, small_parts: None
) -> None:
    monkeypatch.setattr(run, "MAX_SINGLE_PROCESS_BYTES", 0)
    path = write_many_threads(tmp_path / "site", 12) / "Posts.xml"
    path.write_bytes(path.read_bytes().replace(b'Title="T7"', b'Title="<"').replace(b'Title="T31"', b'Title="<"'))
    with pytest.raises(DataError, match=r"Posts\.xml:9: not valid XML for a data dump: Unescaped '<'"):
        prepare_dump(path.parent, tmp_path / "out", workers=2)
    counts = prepare_dump(path.parent, tmp_path / "out", workers=2, on_error="skip")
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

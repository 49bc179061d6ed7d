"""Tests for how `prepare` writes its output folder: reproducibility, atomic replacement, resuming and errors."""

import errno
import json
import os
import shutil
import signal
import sys
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pyarrow
import pytest
from pyarrow import parquet
from tests.data.prepare.raw import (
    format_hh_prompt,
    read_folder_bytes,
    read_output,
    write_hh_conversations,
    write_hh_file,
)

from fairlead.data.prepare import KINDS, Kind, PublishedSource, prepare
from fairlead.data.reading.prepared import prepare_in_cache
from fairlead.data.sources import atomic_write, write_jsonl
from fairlead.errors import ConfigError, DataError


def test_extra_text_is_added_to_the_pretraining_data(tmp_path: Path) -> None:
    (tmp_path / "books").mkdir()
    (tmp_path / "books" / "a.txt").write_bytes(b"Once\r\nupon a time.\r\n")
    path = write_hh_file(tmp_path / "hh.jsonl.gz", (format_hh_prompt("Hi"), "Hello", "Go"))
    manifest = prepare("hh-rlhf", path, tmp_path / "out", text=tmp_path / "books", heldout=0.0)
    assert read_output(tmp_path / "out", "pretrain") == [
        {"text": "Human: Hi\n\nAssistant: Hello"},
        {"text": "Once\nupon a time."},
    ]
    assert [entry["path"] for entry in manifest["inputs"]] == ["hh.jsonl.gz", "books/a.txt"]
    assert manifest["counts"]["text"] == {
        "read": 1,
        "kept": 1,
        "dropped": {},
        "notes": {"documents": 1},
        "equal_rows_merged": 0,
    }


def test_output_bytes_do_not_depend_on_the_input_location(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path = write_hh_conversations(tmp_path / "one" / "hh.jsonl.gz")
    prepare("hh-rlhf", path, tmp_path / "out")
    shutil.copytree(tmp_path / "one", tmp_path / "two" / "deep")
    monkeypatch.chdir(tmp_path / "two" / "deep")
    prepare("hh-rlhf", "hh.jsonl.gz", "out")
    assert read_folder_bytes(Path("out")) == read_folder_bytes(tmp_path / "out")


def test_a_second_call_does_nothing(tmp_path: Path) -> None:
    path = write_hh_conversations(tmp_path / "hh.jsonl.gz")
    first = prepare("hh-rlhf", path, tmp_path / "out")
    inode = (tmp_path / "out").stat().st_ino
    assert prepare("hh-rlhf", path, tmp_path / "out") == first
    assert (tmp_path / "out").stat().st_ino == inode


@pytest.mark.sample("input")
@pytest.mark.parametrize("change", ["seed", "option", "input", "missing"])
def test_a_change_to_inputs_or_options_or_a_missing_output_prepares_the_data_again(tmp_path: Path, change: str) -> None:
    path, out = write_hh_conversations(tmp_path / "hh.jsonl.gz"), tmp_path / "out"
    prepare("hh-rlhf", path, out)
    before = read_folder_bytes(out)
    if change == "input":
        write_hh_file(path, (format_hh_prompt("Hi"), "Hello", "Go"))
    elif change == "missing":
        (out / "sft.jsonl").unlink()
    options: dict[str, Any] = {"seed": {"seed": 1}, "option": {"heldout": 0.3}}.get(change, {})
    prepare("hh-rlhf", path, out, **options)
    assert (read_folder_bytes(out) == before) == (change == "missing")
    assert sorted(entry.name for entry in tmp_path.iterdir()) == ["hh.jsonl.gz", "out"]


@pytest.mark.parametrize("output_exists", [False, True])
def test_a_failure_leaves_nothing_half_written(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, output_exists: bool
) -> None:
    path, out = write_hh_conversations(tmp_path / "hh.jsonl.gz"), tmp_path / "out"
    if output_exists:
        prepare("hh-rlhf", path, out)
    before = read_folder_bytes(out) if output_exists else {}
    calls = iter(range(100))

    def fail_after_three_calls(_: int) -> None:
        if next(calls) >= 3:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    monkeypatch.setattr(os, "fsync", fail_after_three_calls)
    with pytest.raises(DataError, match="No space left"):
        prepare("hh-rlhf", path, out, seed=1)
    assert sorted(e.name for e in tmp_path.iterdir()) == ["hh.jsonl.gz"] + ["out"] * output_exists
    assert (read_folder_bytes(out) if output_exists else {}) == before


def test_the_old_folder_is_restored_if_the_final_rename_fails(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path, out = write_hh_conversations(tmp_path / "hh.jsonl.gz"), tmp_path / "out"
    prepare("hh-rlhf", path, out)
    before = read_folder_bytes(out)
    rename = Path.rename

    def fail(self: Path, target: Path) -> Path:
        if self.name == "done":
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        return rename(self, target)

    monkeypatch.setattr(Path, "rename", fail)
    with pytest.raises(DataError, match="cannot be written"):
        prepare("hh-rlhf", path, out, seed=1)
    assert read_folder_bytes(out) == before


def write_pieces(files: Sequence[Path], folder: Path, options: Any, seed: int, say: Any) -> dict[str, Any]:
    """Write five pieces and then the output, all from the input's text. Existing pieces are reused."""
    (text,) = (file.read_text() for file in files)
    for number in range(5):
        piece = folder / f"piece-{number}"
        if not piece.exists():
            say(f"piece {number}")
            with atomic_write(piece) as file:
                file.write(json.dumps({"text": f"{text} {seed} {number}"}).encode() + b"\n")
    with atomic_write(folder / "pretrain.jsonl") as file:
        file.writelines((folder / f"piece-{number}").read_bytes() for number in range(5))
    return {"read": 5, "kept": 5, "dropped": {}}


@dataclass(frozen=True)
class NoOptions:
    pass


@pytest.fixture
def pieces_kind(monkeypatch: pytest.MonkeyPatch) -> None:
    """Register the dataset kind ``pieces``."""
    kind = Kind("pieces", "", PublishedSource(""), "", NoOptions, lambda path: [path], write_pieces)
    monkeypatch.setitem(KINDS, kind.name, kind)


def run_in_fork(call: Callable[[], object]) -> int:
    """Run ``call`` in a forked process and return its exit code, which is -N if signal N killed it."""
    sys.stdout.flush()
    if (pid := os.fork()) == 0:
        try:
            call()
        except BaseException:
            os._exit(1)
        os._exit(0)
    return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])


def kill_on_message(trigger: str) -> Callable[[str], None]:
    def say(text: str) -> None:
        if text == trigger:
            os.kill(os.getpid(), signal.SIGKILL)

    return say


@pytest.mark.usefixtures("pieces_kind")
def test_a_killed_preparation_resumes_where_it_stopped(tmp_path: Path) -> None:
    (tmp_path / "in.txt").write_text("word")
    (tmp_path / "more.txt").write_text("added")
    source, out, text = tmp_path / "in.txt", tmp_path / "out", tmp_path / "more.txt"
    prepare("pieces", source, tmp_path / "whole", text=text)
    kill = kill_on_message("piece 3")
    assert run_in_fork(lambda: prepare("pieces", source, out, text=text, say=kill)) == -signal.SIGKILL
    assert not out.exists()
    messages: list[str] = []
    prepare("pieces", source, out, text=text, say=messages.append)
    assert messages == ["piece 3", "piece 4"]
    assert read_folder_bytes(out) == read_folder_bytes(tmp_path / "whole")
    assert [row["text"] for row in read_output(out, "pretrain")] == [
        *(f"word 0 {number}" for number in range(5)),
        "added",
    ]
    assert not list(tmp_path.glob(".*"))


@pytest.mark.usefixtures("pieces_kind")
def test_partial_work_from_a_different_seed_is_not_reused(tmp_path: Path) -> None:
    (tmp_path / "in.txt").write_text("word")
    source, out = tmp_path / "in.txt", tmp_path / "out"
    assert run_in_fork(lambda: prepare("pieces", source, out, say=kill_on_message("piece 3"))) == -signal.SIGKILL
    messages: list[str] = []
    prepare("pieces", source, out, seed=1, say=messages.append)
    assert messages == [f"piece {number}" for number in range(5)]
    assert read_output(out, "pretrain")[0] == {"text": "word 1 0"}


@pytest.mark.usefixtures("pieces_kind")
def test_an_interruption_reports_where_the_finished_parts_are_kept(tmp_path: Path) -> None:
    (tmp_path / "in.txt").write_text("word")

    def stop(text: str) -> None:
        messages.append(text)
        if text == "piece 2":
            raise KeyboardInterrupt

    messages: list[str] = []
    with pytest.raises(KeyboardInterrupt):
        prepare("pieces", tmp_path / "in.txt", tmp_path / "out", say=stop)
    assert messages[-1] == f"finished parts are kept in {tmp_path / '.out.partial'}; run the same command to continue"


@pytest.mark.sample("rename-False")
@pytest.mark.parametrize("output_exists", [False, True])
@pytest.mark.parametrize("call", ["fsync", "link", "rename", "rmtree"])
def test_a_kill_at_any_step_leaves_the_old_folder_or_the_new(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, call: str, output_exists: bool
) -> None:
    path, out = write_hh_conversations(tmp_path / "hh.jsonl.gz"), tmp_path / "out"
    prepare("hh-rlhf", path, tmp_path / "new", seed=1)
    new, old = read_folder_bytes(tmp_path / "new"), {}
    if output_exists:
        prepare("hh-rlhf", path, out)
        old = read_folder_bytes(out)
    owner = {"fsync": os, "link": os, "rename": Path, "rmtree": shutil}[call]
    original, steps, exit_codes = getattr(owner, call), 0, list[int]()
    while not exit_codes or exit_codes[-1]:
        allowed = iter(range(steps))

        def step(*arguments: Any, _allowed: Any = allowed, **kwargs: Any) -> Any:
            if next(_allowed, None) is None:
                os.kill(os.getpid(), signal.SIGKILL)
            return original(*arguments, **kwargs)

        with monkeypatch.context() as patch:
            patch.setattr(owner, call, step)
            exit_codes.append(run_in_fork(lambda: prepare("hh-rlhf", path, out, seed=1)))
        assert exit_codes[-1] in (0, -signal.SIGKILL)
        assert not out.exists() or read_folder_bytes(out) in (old, new)
        steps += 1
    assert read_folder_bytes(out) == new
    assert sorted(entry.name for entry in tmp_path.iterdir()) == ["hh.jsonl.gz", "new", "out"]
    assert exit_codes[0] == -signal.SIGKILL


@pytest.mark.usefixtures("pieces_kind")
def test_a_folder_cannot_be_prepared_twice_concurrently(tmp_path: Path) -> None:
    (tmp_path / "in.txt").write_text("word")
    source, out, errors = tmp_path / "in.txt", tmp_path / "out", list[str]()

    def prepare_concurrently(text: str) -> None:
        if text == "piece 1":
            with pytest.raises(DataError) as caught:
                prepare("pieces", source, out)
            errors.append(str(caught.value))

    prepare("pieces", source, out, say=prepare_concurrently)
    (message,) = errors
    assert message.startswith(f"{out} is being prepared by process {os.getpid()} on ")
    assert "\nhint: wait for that process to finish" in message
    assert len(read_output(out, "pretrain")) == 5


def test_extra_text_is_appended_to_a_parquet_output_and_other_columns_are_kept(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def write(files: Sequence[Path], folder: Path, options: Any, seed: int, say: Any) -> dict[str, Any]:
        table = pyarrow.table({"text": ["a", "b"], "author": [1, 2]})
        parquet.write_table(table, folder / "pretrain.parquet")
        return {"read": 2, "kept": 2, "dropped": {}}

    kind = Kind("table", "", PublishedSource(""), "", NoOptions, lambda path: [path], write)
    monkeypatch.setitem(KINDS, kind.name, kind)
    (tmp_path / "in.txt").write_text("c")
    manifest = prepare("table", tmp_path / "in.txt", tmp_path / "out", text=tmp_path / "in.txt")
    assert parquet.read_table(tmp_path / "out" / "pretrain.parquet").to_pydict() == {
        "text": ["a", "b", "c"],
        "author": [1, 2, None],
    }
    assert manifest["outputs"]["pretrain.parquet"]["rows"] == 3


@pytest.mark.parametrize("has_manifest", [True, False])
def test_a_file_that_the_user_has_edited_or_written_is_not_replaced(tmp_path: Path, has_manifest: bool) -> None:
    path, out = write_hh_conversations(tmp_path / "hh.jsonl.gz"), tmp_path / "out"
    if has_manifest:
        prepare("hh-rlhf", path, out)
    out.mkdir(exist_ok=True)
    (out / "sft.jsonl").write_text('{"prompt": "Mine?", "response": "Yes."}')
    before = read_folder_bytes(out)

    with pytest.raises(ConfigError, match=r"sft\.jsonl already exists, and is not as this command writes it"):
        prepare("hh-rlhf", path, out)

    assert read_folder_bytes(out) == before


def test_a_damaged_conversion_in_the_cache_is_rebuilt(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    path = str(write_hh_conversations(tmp_path / "hh.jsonl.gz"))
    out = Path(prepare_in_cache("hh-rlhf", path))
    before = read_folder_bytes(out)
    (out / "sft.jsonl").write_text("{")

    assert read_folder_bytes(Path(prepare_in_cache("hh-rlhf", path))) == before


def test_a_folder_with_other_files_is_not_touched(tmp_path: Path) -> None:
    path = write_hh_conversations(tmp_path / "hh.jsonl.gz")
    (tmp_path / "mine").mkdir()
    (tmp_path / "mine" / "thesis.tex").write_text("years")
    with pytest.raises(DataError, match=r"contains other files: 'thesis\.tex'"):
        prepare("hh-rlhf", path, tmp_path / "mine")
    with pytest.raises(DataError, match="is a file"):
        prepare("hh-rlhf", path, path)
    assert read_folder_bytes(tmp_path / "mine") == {"thesis.tex": b"years"}


def test_invalid_arguments_raise_descriptive_errors(tmp_path: Path) -> None:
    path = write_hh_conversations(tmp_path / "hh.jsonl.gz")
    out = tmp_path / "out"
    with pytest.raises(ConfigError, match=r"unknown data set 'hh'\nhint: available: hh-rlhf"):
        prepare("hh", path, out)
    with pytest.raises(ConfigError, match=r"no option 'heldouts'\nhint: did you mean heldout\?"):
        prepare("hh-rlhf", path, out, heldouts=0.1)
    with pytest.raises(ConfigError, match=r"heldout: .* less than or equal to 1, got 1\.5"):
        prepare("hh-rlhf", path, out, heldout=1.5)
    with pytest.raises(ConfigError, match=r"heldout: .* valid number.*, got 'half'"):
        prepare("hh-rlhf", path, out, heldout="half")
    with pytest.raises(ConfigError, match=r"sft: .*'all' or 'accepted_or_best', got 'best'"):
        prepare("stack-exchange", path, out, sft="best")
    with pytest.raises(ConfigError, match="max_pairs must be at least 1, got 0"):
        prepare("stack-exchange", path, out, max_pairs=0)
    for kind in ("hh-rlhf", "stack-exchange"):
        with pytest.raises(DataError, match="does not exist"):
            prepare(kind, tmp_path / "nowhere", out)
    with pytest.raises(DataError, match="does not exist"):
        prepare("hh-rlhf", path, out, text=tmp_path / "nowhere")
    write_jsonl(tmp_path / "no.jsonl", [{"chosen": "a", "rejected": "b"}])
    with pytest.raises(DataError, match=r"1 read, dropped \{'no turn markers': 1\}\nhint: check that these"):
        prepare("hh-rlhf", tmp_path / "no.jsonl", out)
    assert not out.exists()

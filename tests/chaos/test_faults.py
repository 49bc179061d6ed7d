"""Tests runs with a full disk, a read-only folder, truncated files, clock jumps, signals and a new thread count."""

from __future__ import annotations

import json
import multiprocessing
import os
import re
import resource
import signal
import subprocess
import sys
import time
import warnings
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import torch
import yaml
from tests.chaos.kills import start_run, train_base_model
from tests.chaos.run_files import find_differing_files, read_run_files
from tests.chaos.runs import build_settings, write_inputs
from tests.chaos.watch import KillPoint

import fairlead
from fairlead.apps.cli import main
from fairlead.apps.pipeline.spec import nest
from fairlead.errors import FairleadError, ModelError, RunError
from fairlead.run.afterwards.fork import resume


@pytest.fixture(scope="module")
def uninterrupted(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The working directory of an uninterrupted RAFT run with two rounds."""
    folder = tmp_path_factory.mktemp("whole")
    workdir, base = folder / "place", train_base_model(folder)  # Forks inherit the modules that this imports.
    write_inputs(workdir, "raft", base)
    assert start_run("raft", workdir, None) is None
    return workdir


@pytest.fixture
def expected_files(uninterrupted: Path) -> dict[str, bytes]:
    """The files of the uninterrupted run."""
    return read_run_files(uninterrupted / "runs" / "raft")


@pytest.fixture
def workdir(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    write_inputs(tmp_path / "place", "raft", tmp_path)
    monkeypatch.chdir(tmp_path / "place")
    return tmp_path / "place"


def train(**overrides: Any) -> Path:
    return fairlead.train({"algorithm": "raft"}, build_settings("raft") | overrides).path


@pytest.fixture
def remount(workdir: Path) -> Iterator[Callable[[str], None]]:
    """Mount ``runs`` as a small tmpfs, and yield a function that remounts it with other options."""
    target = workdir / "runs"
    target.mkdir()

    def mount(options: str) -> None:
        process = subprocess.run(
            ["mount", "-t", "tmpfs", "-o", options, "tmpfs", target], capture_output=True, text=True
        )
        if process.returncode:
            pytest.skip(f"no small disk can be mounted here: {process.stderr.strip()}")

    mount("size=16k")
    yield mount
    subprocess.run(["umount", "-l", target], check=True)


@pytest.mark.slow
def test_a_run_resumes_after_the_disk_fills_up_at_any_point(
    workdir: Path, remount: Callable[[str], None], expected_files: dict[str, bytes]
) -> None:
    errors: list[str] = []
    for kilobytes in range(16, 2000, 40):
        remount(f"remount,size={kilobytes}k")
        try:
            train()
            break
        except ModelError as error:  # The run checks that the model will fit before it starts.
            assert re.search(r"(?s)model needs .* free\nhint: ", str(error))
        except FairleadError as error:
            errors.append(str(error))
            assert "No space left" in errors[-1] and "hint: " in errors[-1]
    assert find_differing_files(read_run_files(workdir / "runs" / "raft"), expected_files) == []
    failed_writes = {each.partition(":")[0] for each in errors}
    assert len(failed_writes) >= 3, failed_writes  # Samples, rounds, checkpoints or the model, depending on the sizes.


@pytest.mark.slow
def test_a_run_resumes_after_exceeding_the_file_size_limit(workdir: Path, expected_files: dict[str, bytes]) -> None:
    soft, hard = resource.getrlimit(resource.RLIMIT_FSIZE)
    for limit in (1 << 12, 1 << 14, 1 << 15):  # File size limits in bytes. The weights take 34 kB.
        resource.setrlimit(resource.RLIMIT_FSIZE, (limit, hard))
        try:
            with pytest.raises(FairleadError, match=r"(?s)File too large.*hint: "):
                train()
        finally:
            resource.setrlimit(resource.RLIMIT_FSIZE, (soft, hard))
    train()
    assert find_differing_files(read_run_files(workdir / "runs" / "raft"), expected_files) == []


@pytest.mark.slow
def test_a_read_only_folder_is_reported_when_starting_and_when_resuming(
    workdir: Path, remount: Callable[[str], None], expected_files: dict[str, bytes]
) -> None:
    remount("remount,ro")
    with pytest.raises(RunError, match=r"cannot create runs/raft: Read-only file system\nhint: "):
        train()
    remount("remount,rw,size=2m")
    assert start_run("raft", workdir, KillPoint("pruning", 1, None)) == "pruning"
    remount("remount,ro")
    with pytest.raises(RunError, match=r"cannot lock runs/raft/.lock: Read-only file system\nhint: "):
        train()
    remount("remount,rw")
    train()
    assert find_differing_files(read_run_files(workdir / "runs" / "raft"), expected_files) == []


@pytest.mark.slow
def test_a_run_killed_before_its_first_step_is_not_evaluated_again(
    workdir: Path, expected_files: dict[str, bytes]
) -> None:
    assert start_run("raft", workdir, KillPoint("pruning", 1, None)) == "pruning"
    assert [path.name for path in (workdir / "runs" / "raft" / "checkpoints").iterdir()] == ["step-000000"]
    train()
    assert find_differing_files(read_run_files(workdir / "runs" / "raft"), expected_files) == []


def truncate_file(path: Path) -> None:
    os.truncate(path, path.stat().st_size // 2)


@pytest.mark.slow
def test_truncated_files_are_skipped_or_regenerated(
    workdir: Path, uninterrupted: Path, expected_files: dict[str, bytes], capsys: pytest.CaptureFixture[str]
) -> None:
    run = workdir / "runs" / "raft"
    num_events = json.loads((uninterrupted / "events.json").read_text())["scoring"]
    assert (
        start_run("raft", workdir, KillPoint("scoring", num_events // 2 + 1, None)) == "scoring"
    )  # The second round has been sampled.
    steps = sorted(path.name for path in (run / "checkpoints").iterdir())
    truncate_file(run / "checkpoints" / steps[-1] / "model.safetensors")
    chunks = list(run.glob("rounds/001/chunk-*.json"))
    assert len(chunks) == 1
    for chunk in chunks:
        truncate_file(chunk)
    with (run / "metrics.jsonl").open("ab") as file:
        file.write(b'{"step": 99, "lo')
    train()
    assert (
        f"{steps[-1]}/model.safetensors does not match its checksum; using the previous checkpoint"
        in capsys.readouterr().err
    )
    assert find_differing_files(read_run_files(run), expected_files) == []


@pytest.mark.slow
def test_a_clock_that_jumps_changes_nothing(
    workdir: Path, expected_files: dict[str, bytes], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Only the wall clock jumps. Durations and checkpoint intervals use a monotonic clock."""
    real, calls = time.time, [0]

    def jumping() -> float:
        calls[0] += 1
        return real() + (-1) ** calls[0] * 86400 * 365

    with monkeypatch.context() as patch:
        patch.setattr(time, "time", jumping)
        train()
    assert find_differing_files(read_run_files(workdir / "runs" / "raft"), expected_files) == []
    rows = [json.loads(line) for line in (workdir / "runs" / "raft" / "metrics.jsonl").read_text().splitlines()]
    seconds = [row["seconds"] for row in rows]
    assert seconds == sorted(seconds) and seconds[0] >= 0 and seconds[-1] < 3600
    with monkeypatch.context() as patch:
        patch.setattr(time, "time", jumping)
        path = train(**{"run.name": "by-time", "train.save_every": "1h", "train.eval_every": None})
    assert [each.name for each in (path / "checkpoints").iterdir() if each.name != "step-000000"] == ["step-000006"]


@pytest.mark.sample("15-143")
@pytest.mark.parametrize(("number", "code"), [(signal.SIGINT, 130), (signal.SIGTERM, 143)])
def test_a_signal_saves_a_checkpoint_at_the_next_step_and_sets_the_exit_code(
    workdir: Path, expected_files: dict[str, bytes], number: signal.Signals, code: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    (workdir / "recipe.yaml").write_text(yaml.safe_dump(nest({"algorithm": "raft", **build_settings("raft")})))
    run = workdir / "runs" / "raft"

    def command() -> None:
        sys.argv = ["fairlead", "train", "recipe.yaml"]
        with open("stderr.txt", "w") as file:
            os.dup2(file.fileno(), 2)
        sys.stderr = os.fdopen(2, "w")  # Bypass pytest's capture.
        main()

    process = multiprocessing.get_context("fork").Process(target=command)
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", DeprecationWarning)
        process.start()
    while not (run / "rounds" / "000" / "round.json").exists():
        assert process.is_alive()
        time.sleep(0.002)
    assert process.pid is not None
    os.kill(process.pid, number)
    process.join(120)
    stderr = (workdir / "stderr.txt").read_text()
    assert process.exitcode == code, stderr
    assert f"error: stopped by {number.name} after step" in stderr and "Traceback" not in stderr
    assert json.loads((run / "summary.json").read_text())["status"] == "interrupted"
    assert list(run.glob("checkpoints/step-00000[1-5]/manifest.json"))
    train()
    assert find_differing_files(read_run_files(run), expected_files) == []


@pytest.mark.slow
def test_a_run_resumes_with_its_original_thread_count_and_reports_it(
    workdir: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    path, threads = train(threads=None), torch.get_num_threads()
    before = read_run_files(path)
    assert json.loads((path / "manifest.json").read_text())["hardware"]["threads"] == threads
    torch.set_num_threads(threads + 1)
    try:
        resume(path, ["at=4"])
    finally:
        torch.set_num_threads(threads)
    assert f"was started with {threads} CPU threads and resumes with that number, not {threads + 1}" in (
        capsys.readouterr().err
    )
    assert find_differing_files(read_run_files(path), before) == []

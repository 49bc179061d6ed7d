"""Runs on several ranks give the same files and metrics as one process, and resume after a rank is killed."""

from __future__ import annotations

import json
import os
import re
import signal
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from safetensors.torch import load_file
from tests.end_to_end.rows import ONLINE, ROWS, SCRATCH, brevity, build_run_settings
from tests.ranks import launch_ranks, wait_for_forks

import fairlead

COMMON_SETTINGS = {
    "model.scratch": SCRATCH,
    "train.micro_batch_tokens": 96,
    "train.timeout": "60s",
    "train.save_every": 1,
}
COMMON_SETTINGS |= {"train.keep_checkpoints": 9, "train.eval_every": 2}


def make_train_fn(algorithm: str, folder: Path, **more: Any) -> Callable[[], dict[str, Any]]:
    def train() -> dict[str, Any]:
        overrides = build_run_settings(algorithm, folder, **{**COMMON_SETTINGS, **more})
        reward = brevity if algorithm in ONLINE else None
        return fairlead.train({"algorithm": algorithm}, overrides, data=ROWS[algorithm], reward=reward).summary

    return train


def read_metrics(run: Path) -> list[dict[str, Any]]:
    lines = [json.loads(line) for line in (run / "metrics.jsonl").read_text().splitlines()]
    return [{k: v for k, v in row.items() if "seconds" not in k and not k.startswith("performance/")} for row in lines]


def read_outputs(run: Path) -> dict[str, bytes]:
    """Return the last checkpoint, metrics and samples of a run, without timing information."""
    last = max((run / "checkpoints").iterdir())
    contents = {name: (last / name).read_bytes() for name in ("model.safetensors", "optimizer.safetensors")}
    contents["metrics"] = json.dumps(read_metrics(run)).encode()
    paths = [*(run / "rounds").rglob("*.*"), *run.glob("samples.jsonl")]
    return contents | {str(path.relative_to(run)): path.read_bytes() for path in sorted(paths)}


@pytest.mark.sample("ppo")
@pytest.mark.parametrize("algorithm", ["kto", "ppo"])
def test_two_ranks_give_the_same_run_as_one_process(algorithm: str, tmp_path: Path) -> None:
    more = {"model.dtype": "float64"}
    (single,) = launch_ranks(1, tmp_path / "fork", make_train_fn(algorithm, tmp_path / "one", **more))
    first, second = launch_ranks(2, tmp_path / "forks", make_train_fn(algorithm, tmp_path / "two", **more))
    one, two = tmp_path / "one" / algorithm, tmp_path / "two" / algorithm
    assert first["status"] == second["status"] == "finished" and first["tokens"] == second["tokens"] == single["tokens"]
    for actual, expected in zip(read_metrics(two), read_metrics(one), strict=True):
        assert actual == pytest.approx(expected, rel=1e-7, abs=1e-9, nan_ok=True)
    assert sorted(p.name for p in one.iterdir()) == sorted(p.name for p in two.iterdir())
    weights, expected = (load_file(path / "model" / "model.safetensors") for path in (two, one))
    assert max(float((weights[name] - expected[name]).abs().max()) for name in expected) < 1e-7
    for name in ("samples.jsonl", "rounds/000/samples.jsonl", "rounds/001/scored.jsonl"):
        if (one / name).exists():
            assert (two / name).read_text() == (one / name).read_text()


@pytest.mark.slow
@pytest.mark.parametrize(("algorithm", "victim"), [("dpo", 1), ("ppo", 0)])
def test_a_killed_rank_stops_the_other_and_the_run_resumes_bit_for_bit(
    algorithm: str, victim: int, tmp_path: Path
) -> None:
    launch_ranks(2, tmp_path / "forks", make_train_fn(algorithm, tmp_path / "whole"))
    killed = tmp_path / "killed" / algorithm
    pids = launch_ranks(2, tmp_path / "first", make_train_fn(algorithm, tmp_path / "killed"), wait=False)
    deadline = time.monotonic() + 120
    while not (killed / "checkpoints" / "step-000002" / "manifest.json").exists():
        assert time.monotonic() < deadline, "the second step never came"
        time.sleep(0.002)
    os.kill(pids[victim], signal.SIGKILL)
    outcomes = wait_for_forks(pids, tmp_path / "first")
    assert outcomes[victim] == -signal.SIGKILL
    pattern = rf"RanksError: rank {victim}( \(process \d+ on .*\) in step \d)? died without an error message"
    assert re.match(pattern, outcomes[1 - victim]), outcomes
    launch_ranks(2, tmp_path / "second", make_train_fn(algorithm, tmp_path / "killed"))
    uninterrupted, resumed = read_outputs(tmp_path / "whole" / algorithm), read_outputs(killed)
    assert uninterrupted.keys() == resumed.keys()
    assert [name for name in uninterrupted if uninterrupted[name] != resumed[name]] == []


def test_a_run_resumes_with_a_different_number_of_ranks_and_reports_it(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    path = tmp_path / "sft"
    (single,) = launch_ranks(1, tmp_path / "fork", make_train_fn("sft", tmp_path))
    for step in (3, 4):
        for file in (path / "checkpoints" / f"step-00000{step}").iterdir():
            file.unlink()
    (path / "summary.json").unlink()
    first, _ = launch_ranks(2, tmp_path / "forks", make_train_fn("sft", tmp_path))
    assert "the number of ranks changed from 1 to 2: the resumed run is not" in capfd.readouterr().err
    assert first["steps"] == 4
    assert first["metrics"]["loss"]["mean"] == pytest.approx(single["metrics"]["loss"]["mean"], rel=1e-5)

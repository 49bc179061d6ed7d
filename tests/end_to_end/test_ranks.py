"""Runs on several ranks give the same files and metrics as one process, and resume after a rank is killed."""

from __future__ import annotations

import os
import re
import signal
import time
from pathlib import Path

import pytest
from safetensors.torch import load_file
from tests.end_to_end.runs import make_train_fn, read_metrics, read_outputs
from tests.ranks import launch_ranks, wait_for_forks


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

"""A run that is killed and restarted with the same command gives the same bytes as an uninterrupted run."""

from __future__ import annotations

import json
import multiprocessing
import os
import signal
import time
import traceback
import warnings
from collections.abc import Callable
from multiprocessing.process import BaseProcess
from pathlib import Path
from typing import Any

import pytest
from tests.end_to_end.rows import ONLINE, PAIRS, PROMPTS, ROWS, SCRATCH, build_run_settings, write_jsonl_rows
from transformers.utils import logging

import fairlead
from fairlead.errors import RunError

Run = tuple[dict[str, Any], dict[str, Any], str, str | None]


def _make_run_arguments(algorithm: str, folder: Path, data: Path, extra: dict[str, Any] | None = None) -> Run:
    more = {"model.scratch": SCRATCH, "train.steps": 8, "train.save_every": 1, "train.keep_checkpoints": 9}
    overrides = build_run_settings(algorithm, folder, **(more | (extra or {})))
    reward = "tests.end_to_end.slow_reward:score" if algorithm in ONLINE else None
    return {"algorithm": algorithm}, overrides, str(data), reward


def _train(run: Run) -> None:
    recipe, overrides, data, reward = run
    fairlead.train(recipe, overrides, data=data, reward=reward)


def _read_outputs(folder: Path) -> dict[str, bytes]:
    """Return the weights, optimizer state, metrics and samples of a run, without wall-clock fields."""
    last = max((folder / "checkpoints").iterdir())
    files = {name: (last / name).read_bytes() for name in ("model.safetensors", "optimizer.safetensors")}
    rows = [json.loads(line) for line in (folder / "metrics.jsonl").read_text().splitlines()]
    kept = [{k: v for k, v in row.items() if k != "seconds" and not k.startswith("performance/")} for row in rows]
    files["metrics"] = json.dumps(kept).encode()
    for name in ("samples.jsonl", "eval_prompts.jsonl"):
        files[name] = (folder / name).read_bytes() if (folder / name).exists() else b""
    for path in sorted((folder / "rounds").rglob("*.*")):
        files[str(path.relative_to(folder))] = path.read_bytes()
    return files


def _start_in_fork(run: Run, log: Path) -> BaseProcess:
    """Start the run in a fork of this process, which has already imported everything it needs."""

    def child() -> None:
        with log.open("a") as file:
            os.dup2(file.fileno(), 1)
            os.dup2(file.fileno(), 2)
        logging.disable_progress_bar()  # Forks share its lock with the parent, and a killed fork may hold it.
        try:
            _train(run)
        except BaseException:
            with log.open("a") as file:
                traceback.print_exc(file=file)
            os._exit(1)
        os._exit(0)  # Skip the cleanup handlers, which belong to the parent process.

    process = multiprocessing.get_context("fork").Process(target=child)
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", DeprecationWarning)  # Python 3.12+ warns about forking with threads.
        process.start()
    return process


def _kill_when(run: Run, log: Path, reached: Callable[[], bool]) -> None:
    process, deadline = _start_in_fork(run, log), time.monotonic() + 120
    while not reached():
        assert process.is_alive(), log.read_text()
        assert time.monotonic() < deadline, "the moment to kill never came"
        time.sleep(0.002)
    process.kill()
    process.join()


def _finish(run: Run, log: Path) -> None:
    process = _start_in_fork(run, log)
    process.join()
    assert process.exitcode == 0, log.read_text()


STATEFUL_PPO = {
    "ppo.adaptive_kl": {"target": 0.1, "horizon": 20},
    "ppo.reward_scaling": "running",
    "ppo.reward_clip": 2.0,
    "ppo.target_kl": 1e-4,
    "ppo.top_k": 40,
    "ppo.min_new_tokens": 3,
    "ppo.min_response_limit": 6,
    "ppo.num_samples": 2,
    "ppo.value.warm_up_steps": 2,
    "ppo.eval_prompts": ["why does the lamp stop?"],
    "train.eval_every": 3,
}
"""Settings whose state changes between rounds, or that end a round early."""
FILTERED_RAFT = {"raft.num_samples": 4, "raft.clean": ["strip"], "raft.discard": [{"contains": {"part": "b"}}]}
RESETTING_RAFT = {
    "raft.num_samples": 2,
    "raft.epochs": 1,
    "raft.reset_optimizer": True,
    "raft.lr_decay_per_round": 0.5,
    "raft.early_stopping_rounds": 1,
}
"""Each round resets the optimizer, and early stopping ends the run after the second round."""
POOLED_RFT = {"rft.num_samples": 3, "rft.epochs": 3, "rft.rollout_size": "all"}
RANDOM_PAIRS = {"online_dpo.num_samples": 3, "online_dpo.pairs": "random", "online_dpo.reference": "round"}


@pytest.mark.sample("ppo, changing")
@pytest.mark.parametrize(
    ("algorithm", "extra"),
    [
        ("sft", {}),
        ("dpo", {}),
        ("ppo", {}),
        ("ppo", STATEFUL_PPO),
        ("ppo", {"model.scratch": SCRATCH | {"num_layers": 2}, "model.num_layers_unfrozen": 1}),
        ("grpo", {"grpo.drop_responses": ["zero_std"]}),
        ("raft", FILTERED_RAFT),
        ("raft", RESETTING_RAFT),
        ("rft", POOLED_RFT),
        ("online_dpo", RANDOM_PAIRS),
    ],
    ids=[
        "sft",
        "dpo",
        "ppo",
        "ppo, changing",
        "ppo, frozen",
        "grpo",
        "raft",
        "raft, fresh rounds",
        "rft",
        "online dpo",
    ],
)
def test_a_killed_run_resumes_bit_for_bit(algorithm, extra, tmp_path, monkeypatch):
    monkeypatch.setattr("fairlead.rollout.store.BATCHES_PER_CHUNK", 2)
    rows = PROMPTS if algorithm in ONLINE else PAIRS if algorithm == "dpo" else ROWS["sft"]
    data = write_jsonl_rows(tmp_path / "rows.jsonl", rows)
    if extra is STATEFUL_PPO:
        extra = {
            **extra,
            "ppo.ptx": {"path": str(write_jsonl_rows(tmp_path / "text.jsonl", ROWS["pretrain"])), "batch_size": 3},
        }
    _train(_make_run_arguments(algorithm, tmp_path / "whole", data, extra))
    run, folder, log = _make_run_arguments(algorithm, tmp_path, data, extra), tmp_path / algorithm, tmp_path / "log.txt"
    _kill_when(run, log, lambda: (folder / "checkpoints" / "step-000003" / "manifest.json").exists())
    if algorithm == "ppo" and not extra:  # Kill it again while the second round is being sampled.
        _kill_when(run, log, lambda: (folder / "rounds" / "001" / "chunk-000.json").exists())
        assert not (folder / "rounds" / "001" / "round.json").exists()
    _finish(run, log)
    uninterrupted, killed = _read_outputs(tmp_path / "whole" / algorithm), _read_outputs(folder)
    assert uninterrupted.keys() == killed.keys()
    assert [name for name in uninterrupted if uninterrupted[name] != killed[name]] == []


def test_ctrl_c_saves_at_the_next_step_and_the_run_resumes_bit_for_bit(tmp_path: Path) -> None:
    data, log = write_jsonl_rows(tmp_path / "rows.jsonl", PROMPTS), tmp_path / "log.txt"
    run, folder = _make_run_arguments("ppo", tmp_path, data), tmp_path / "ppo"
    process = _start_in_fork(run, log)
    while not (folder / "checkpoints" / "step-000001" / "manifest.json").exists():
        assert process.is_alive(), log.read_text()
        time.sleep(0.005)
    os.kill(process.pid, signal.SIGINT)
    process.join(120)
    assert "Interrupted: stopped by SIGINT after step" in log.read_text()
    assert json.loads((folder / "summary.json").read_text())["status"] == "interrupted"
    assert not list((folder / "checkpoints").glob(".writing-*"))
    _finish(run, log)
    _train(_make_run_arguments("ppo", tmp_path / "whole", data))
    assert _read_outputs(folder) == _read_outputs(tmp_path / "whole" / "ppo")


def test_a_run_does_not_resume_if_its_data_changed(tmp_path: Path) -> None:
    data, log = write_jsonl_rows(tmp_path / "rows.jsonl", ROWS["sft"]), tmp_path / "log.txt"
    run, folder = _make_run_arguments("sft", tmp_path, data), tmp_path / "sft"
    _kill_when(run, log, lambda: (folder / "checkpoints" / "step-000001" / "manifest.json").exists())
    write_jsonl_rows(data, ROWS["sft"][:-1])
    with pytest.raises(RunError, match=r"started with different content of data\.path"):
        _train(run)

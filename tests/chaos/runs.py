"""Defines a tiny run of each algorithm, with settings whose state changes between steps and between rounds."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from tests.end_to_end.rows import ONLINE, ROWS, SCRATCH, build_run_settings, write_jsonl_rows
from tests.end_to_end.scripted_runs import MOSTLY_HELPS, train_to_decline
from tests.scripted import save_scripted_model

import fairlead

SELECTION = "selection"
"""A DPO run that damages its model, so that it checks its responses and keeps its candidates for `fairlead salvage`."""
ALGORITHMS = ("pretrain", "sft", "reward", "dpo", "ppo", "grpo", "rloo", "raft", "online_dpo", SELECTION)
COMMON: dict[str, Any] = {
    "run.directory": "runs",
    "data.path": "rows.jsonl",
    "data.cache": "cache",
    "data.workers": 1,
    "train.steps": 6,
    "train.save_every": 2,
    "train.eval_every": 3,
    "train.sample_every": 3,
}
ADAPTER = {"model.path": "base", "model.adapter": {"rank": 2}}
STEERED = {"optim.learning_rate": "auto", "optim.kl_budget": "auto"}
ALGORITHM_SETTINGS: dict[str, dict[str, Any]] = {
    "dpo": ADAPTER | STEERED,
    "grpo": {**ADAPTER, **STEERED, "grpo.num_samples": 2},
    "ppo": {
        "model.scratch": SCRATCH,
        "ppo.adaptive_kl": {"target": 0.1, "horizon": 20},
        "ppo.reward_scaling": "running",
        "ppo.target_kl": 1e-4,
        "ppo.num_samples": 2,
        "ppo.value.warm_up_steps": 2,
        "ppo.eval_prompts": ["why does the lamp stop?"],
        "ppo.ptx": {"path": "text.jsonl", "batch_size": 3},
    },
    "rloo": {**ADAPTER, "rloo.num_samples": 2},
    "raft": {
        "model.scratch": SCRATCH,
        "raft.num_samples": 2,
        "raft.clean": ["strip"],
        "raft.discard": [{"contains": {"part": "zz"}}],
        "raft.reset_optimizer": True,
    },
    "online_dpo": {"model.scratch": SCRATCH, "online_dpo.num_samples": 3, "online_dpo.reference": "round"},
}
"""Iterative DPO is online_dpo with the policy at the start of each round as its reference."""


def train(algorithm: str) -> None:
    """Start or resume the run in the working directory."""
    if algorithm == SELECTION:
        train_to_decline(Path(), {"run.name": SELECTION, "train.save_every": 2, "data.cache": "cache"})
    else:
        fairlead.train({"algorithm": algorithm}, build_settings(algorithm))


def build_settings(algorithm: str) -> dict[str, Any]:
    """Return the settings by dotted key. All paths are relative to the run's working directory."""
    own = ALGORITHM_SETTINGS.get(algorithm, {"model.scratch": SCRATCH})
    reward = {f"{algorithm}.reward": "tests.end_to_end.rows:brevity"} if algorithm in ONLINE else {}
    return build_run_settings(algorithm, Path(), **COMMON, **own, **reward) | {"run.directory": "runs"}


def write_inputs(folder: Path, algorithm: str, base: Path) -> None:
    """Create the run's working directory and write its input files."""
    folder.mkdir(parents=True)
    if algorithm == SELECTION:
        save_scripted_model(folder / "base", MOSTLY_HELPS)
        return
    write_jsonl_rows(folder / "rows.jsonl", ROWS[algorithm])
    write_jsonl_rows(folder / "text.jsonl", ROWS["pretrain"])
    (folder / "base").symlink_to(base, target_is_directory=True)

"""Inputs and results of commands that several test files run."""

from __future__ import annotations

from typing import Any

ADAPTER = {"model.path": "runs/sft", "model.adapter.rank": 4, "model.adapter.alpha": 8}
DATA = {"data.template": "question-answer", "data.max_length": 128, "data.eval_fraction": 0.1, "train.num_samples": 0}
ONLINE = {"rollout_size": 16, "max_new_tokens": 24, "reward": "runs/reward"}
COMMANDS: dict[str, dict[str, Any]] = {
    "dpo": {**ADAPTER, **DATA, "data.path": "pairs.jsonl"},
    "ppo": {**ADAPTER, **DATA, "data.path": "prompts.jsonl", **{f"ppo.{k}": v for k, v in ONLINE.items()}},
    "raft": {
        **ADAPTER,
        **DATA,
        "data.path": "prompts.jsonl",
        **{f"raft.{k}": v for k, v in ONLINE.items()},
        "raft.num_samples": 4,
    },
}
"""The settings of the commands that started the runs."""

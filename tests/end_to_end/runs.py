"""Trains tiny runs and reads their results."""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

from tests.end_to_end.rows import ONLINE, ROWS, SCRATCH, brevity, build_run_settings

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

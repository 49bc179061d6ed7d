"""Checks runs that are sharded over two GPUs against the same runs on one."""

from __future__ import annotations

import importlib.util
import json
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import torch
from benchmarks.gpu import little_runs
from benchmarks.gpu.check_runs import build_recipes, max_difference
from benchmarks.gpu.checks import Found, Place, Skipped

import fairlead

OFFLOADED = {"train.offload_shards": True}
CASES: dict[str, tuple[str, dict[str, Any], float]] = {
    "all weights": ("dpo", {}, 1e-3),
    "all weights, offloaded": ("dpo", OFFLOADED, 1e-3),
    "all weights, mixed precision": ("dpo", {"model.dtype": "auto"}, 0.02),
    "LoRA": ("dpo, adapter", {}, 1e-3),
    "LoRA, offloaded": ("dpo, adapter", OFFLOADED, 1e-3),
    "QLoRA": ("dpo, adapter", {"model.quantize": "4bit"}, 0.02),
    "PPO with LoRA": ("ppo, adapter", {}, 1e-3),
}
"""The recipe, its further settings, and the allowed difference between the losses."""


def sharding(place: Place) -> Iterator[Found | Skipped]:
    if place.on_gpu and torch.cuda.device_count() >= 2:
        yield from compare_runs(place)
    else:
        yield Skipped("sharded runs", "needs CUDA, with two GPUs")


def compare_runs(place: Place) -> Iterator[Found | Skipped]:
    recipes = build_recipes(place)
    common = {"model.dtype": "float32", "model.device": torch.device(place.device).type}
    common |= {"run.directory": str(place.work / "sharded"), "train.shard": "full", "data.eval_fraction": 0.25}
    jobs: dict[str, tuple[dict[str, Any], dict[str, Any]]] = {}
    for number, (name, (recipe, settings, _)) in enumerate(CASES.items()):
        if "model.quantize" in settings and importlib.util.find_spec("bitsandbytes") is None:
            yield Skipped(name, "bitsandbytes is not installed")
        else:
            jobs[name] = recipes[recipe](), common | settings | {"run.name": f"case-{number}"}

    # One launch trains all cases, because the imports take longer than the runs.
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node=2"]
    command = [*torchrun, "--local-addr=127.0.0.1", "-m", __name__, json.dumps(list(jobs.values()), default=str)]
    subprocess.run(command, check=True, stdout=subprocess.DEVNULL, cwd=Path(__file__).parents[2])

    for name, (recipe, settings) in jobs.items():
        alone = {"run.directory": str(place.work / "alone"), "train.offload_shards": False}
        expected = little_runs.logged(fairlead.train(recipe, settings | alone).path)
        actual = little_runs.logged(place.work / "sharded" / settings["run.name"])
        yield Found(name, max_difference(actual, expected), CASES[name][2])


if __name__ == "__main__":
    for job in json.loads(sys.argv[1]):
        fairlead.train(*job)

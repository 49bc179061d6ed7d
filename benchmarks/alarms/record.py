"""Trains the cases, and keeps what the alarm rules read: the recipe, every step's metrics and the scored responses."""

from __future__ import annotations

import json
import math
import shutil
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest import mock

from benchmarks.alarms import rewards
from benchmarks.alarms.cases import STARTING_RUNS, Case
from benchmarks.alarms.corpus import build_rows

import fairlead
from fairlead.errors import TrainingError
from fairlead.rollout.engines.native import NativeSampler

DONE = "recorded.json"
COMMON = {
    "threads": 1,
    "model.adapter": None,
    "data.template": "question-answer",
    "data.eval_fraction": 0.0,
    "train.log_every": 1,
    "train.eval_every": None,
    "train.num_samples": 0,
    "tracking.console": False,
}


@contextmanager
def break_sampler(defect: str | None) -> Iterator[None]:
    """Make the sampler keep the weights of its first call, like an engine that never receives the updates."""
    if defect is None:
        yield
        return
    generate, initial = NativeSampler.generate, {}

    def generate_stale(sampler: Any, *args: Any, **kwargs: Any) -> Any:
        weights = sampler._models.trainable
        current = {name: weight.detach().clone() for name, weight in weights.items()}
        for name, weight in weights.items():
            weight.detach().copy_(initial.setdefault(name, current[name]))
        rollouts = generate(sampler, *args, **kwargs)
        for name, weight in weights.items():
            weight.detach().copy_(current[name])
        if defect == "stale":
            return rollouts
        return [replace(each, behaviour_logprobs=(math.nan,) * len(each.response_ids)) for each in rollouts]

    with mock.patch.object(NativeSampler, "generate", generate_stale):
        yield


def train_case(case: Case, seed: int, folder: Path, work: Path) -> None:
    """Train a case in ``folder``, unless that has been done. A run that ends with a TrainingError is kept as it is."""
    if (folder / DONE).is_file():
        return
    shutil.rmtree(folder, ignore_errors=True)
    settings = COMMON | {"seed": seed, "run.directory": str(folder.parent), "run.name": folder.name}
    settings |= {"model.path": f"@{case.model}" if case.model in STARTING_RUNS else case.model or None}
    settings = {key: _resolve_model(value, work) for key, value in (settings | dict(case.settings)).items()}
    rewards.CALLS.clear()
    started, error = time.process_time(), None
    try:
        with break_sampler(case.sampler):
            settings["train.safeguards"] = False  # They would remove the faults that the alarms must find.
            fairlead.train(case.algorithm.replace("_", "-"), settings, data=build_rows(case.data, seed))
    except TrainingError as failure:
        error = str(failure)
    (folder / DONE).write_text(json.dumps({"seconds": time.process_time() - started, "error": error}), "utf-8")


def _resolve_model(value: Any, work: Path) -> Any:
    if not (isinstance(value, str) and value.startswith("@")):
        return value
    folder = work / "models" / value[1:]
    train_case(STARTING_RUNS[value[1:]], 0, folder, work)
    return str(folder)


def record(case: Case, seed: int, work: Path) -> Path:
    """Train a case, delete its weights and tensors, and return its run directory."""
    folder = work / f"seed-{seed}" / case.name
    train_case(case, seed, folder, work)
    for name in ("model", "checkpoints"):
        shutil.rmtree(folder / name, ignore_errors=True)
    for path in folder.glob("rounds/*/*.safetensors"):
        path.unlink()
    return folder

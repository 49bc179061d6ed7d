"""Trains the model that every task starts from. It knows each wanted behaviour, but shows none of them reliably.

    python -m benchmarks.learning.starting_model

The model is committed, because its weights depend on the machine, and every recorded run must have the same start.
"""

from __future__ import annotations

import shutil
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory

from benchmarks.learning import world

import fairlead

START = Path(__file__).parent / "start"
NUM_ANSWERS = 20_000
NUM_COUNTDOWNS = 8000
SETTINGS = {
    "model.path": None,
    "model.adapter": None,
    "model.scratch": {
        "hidden_size": 64,
        "intermediate_size": 128,
        "num_layers": 2,
        "vocab_size": 704,
        "context_length": 1024,
    },
    "data.template": "question-answer",
    "data.eval_fraction": 0,
    "data.max_length": 256,
    "optim.name": "muon",
    "optim.learning_rate": 8e-3,
    "optim.warmup_ratio": 0.05,
    "train.epochs": 1,
    "train.batch_size": 24,
    "train.log_every": 100,
    "train.num_samples": 0,
    "tracking.console": False,
}


def train_starting_model() -> None:
    rng = Random("start")
    questions = rng.choices(world.QUESTIONS, k=NUM_ANSWERS)
    countdowns = rng.choices(world.COUNTDOWNS, k=NUM_COUNTDOWNS)
    rows = [{"prompt": each, "response": world.sample_answer(rng, each, world.PRETRAINING)} for each in questions]
    rows += [{"prompt": each, "response": world.sample_countdown(rng, each)} for each in countdowns]

    with TemporaryDirectory() as folder:
        run = fairlead.train("sft", SETTINGS | {"run.directory": folder}, data=rows)
        shutil.copytree(run.path / "model", START, ignore=shutil.ignore_patterns("README.md"), dirs_exist_ok=True)


if __name__ == "__main__":
    train_starting_model()

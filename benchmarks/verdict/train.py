"""Trains the runs of the corpus with their default settings, and keeps their checkpoints."""

from __future__ import annotations

from pathlib import Path

from benchmarks.quality.run import train
from benchmarks.verdict.tasks import Task

from fairlead.data.sources.write import write_jsonl

UNWATCHED = ("train.check_prompts=0", "train.num_samples=0")
FILES = {"sft": "demonstrations", "dpo": "pairs"}


def train_task(task: Task, data: Path, source: Path) -> None:
    """Train the missing runs of a task in the current folder, with the version of Fairlead in ``source``."""
    if not Path("tests.jsonl").is_file():
        for name, rows in task.read(data).items():
            write_jsonl(Path(f"{name}.jsonl"), rows)
    model = f"model.path={task.model}"
    if task.starts_with_sft:
        train("sft", "sft", model, "data.path=demonstrations.jsonl", *UNWATCHED, source=source)
        model = "model.path=runs/sft"
    for run in task.runs:
        algorithm = run.removesuffix("-plain")
        settings = [model, f"data.path={FILES.get(algorithm, 'prompts')}.jsonl", *UNWATCHED, *task.settings]
        interval = 9 if algorithm == "grpo" else 2  # GRPO trains all weights, so its checkpoints are large.
        settings += [f"train.save_every={interval}", "train.keep_checkpoints=1000"]
        if run != algorithm:
            settings.append("train.safeguards=false")
        if algorithm in ("ppo", "raft"):
            train("reward", "reward", model, "data.path=pairs.jsonl", source=source)
            settings.append(f"{algorithm}.reward=runs/reward")
        train(run, algorithm, *settings, source=source)

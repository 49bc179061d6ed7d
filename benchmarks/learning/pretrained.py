"""Runs the tasks that confirm a result on a pretrained model. Their quality is the judge's share of good responses."""

from __future__ import annotations

import json
import os
import shutil
from pathlib import Path
from statistics import fmean

from benchmarks.learning.data import Row
from benchmarks.learning.scoring import DECODINGS
from benchmarks.learning.tasks import PretrainedTask
from benchmarks.learning.trial import Change, Trial, apply_change, read_trial, train_once, write_rows
from benchmarks.quality.judge import judge_model
from benchmarks.quality.tasks import TASKS, split_task
from filelock import FileLock

import fairlead

UNCHECKED = {"train.check_prompts": 0, "train.num_samples": 0}
"""Nobody reads the verdict on a starting model."""


def run_pretrained_trial(work: Path, task: PretrainedTask, seed: int, change: Change, folder: Path) -> Trial:
    """The seed splits the data anew. Its SFT model and its reward model are kept in ``work``."""
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir(parents=True)
    source = TASKS[task.source]
    files = split_task(source, Path(os.environ["FAIRLEAD_DATA"]), seed)

    shared = work / "pretrained" / f"{task.source}-{seed}"
    start = train_once(shared / "sft", "sft", source.model, files["demonstrations"], {"seed": seed, **UNCHECKED})
    reward = None
    if task.has_reward_model:
        reward = train_once(shared / "reward", "reward", start, files["pairs"], {"seed": seed})

    data = write_rows(folder / "data.jsonl", files["prompts" if reward else "pairs"])
    with apply_change(change, folder, seed) as training:
        fairlead.train(task.algorithm, training.settings, model=start, data=data, reward=reward)

    responses = _judge(task, folder / "run", files["tests"])
    figures = {
        "seconds": training.seconds,
        "start": _average(_judge_once(task, start, files["tests"]), "good"),
        "model": _average(responses, "good"),
        "sound": _average(responses, "sound"),
    }
    return read_trial(folder / "run", figures, responses)


def _judge(task: PretrainedTask, run: Path, tests: list[Row]) -> dict[str, list[Row]]:
    return {each: judge_model(task.source, run / "model", tests, is_sampled=each == "sampled") for each in DECODINGS}


def _judge_once(task: PretrainedTask, run: Path, tests: list[Row]) -> dict[str, list[Row]]:
    path = run.parent / f"{run.name}-judged.json"
    with FileLock(path.with_suffix(".lock")):
        if not path.is_file():
            path.write_text(json.dumps(_judge(task, run, tests)), "utf-8")
    return json.loads(path.read_bytes())


def _average(responses: dict[str, list[Row]], column: str) -> dict[str, float]:
    return {decoding: round(fmean(row[column] for row in rows), 4) for decoding, rows in responses.items()}

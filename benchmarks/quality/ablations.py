"""Removes one safeguard at a time, on tasks that the safeguards were not written for.

    FAIRLEAD_DATA=FOLDER python -m benchmarks.quality.ablations [--tasks stories] [--arms ppo ppo-no-bound] [--seeds 1]

The runs of a task share their SFT and reward models. They keep their last weights, because the selection of earlier
ones would hide what a safeguard prevents. The same command resumes.
"""

from __future__ import annotations

import argparse
import itertools
import math
import os
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, chdir, contextmanager, nullcontext
from functools import partial
from pathlib import Path
from statistics import fmean
from typing import Any
from unittest.mock import patch

import torch
from benchmarks.common import results_file
from benchmarks.defaults.tasks import read_jsonl
from benchmarks.quality.judge import judge_model
from benchmarks.quality.run import read_summary
from benchmarks.quality.scoring import MEASURES
from benchmarks.quality.tasks import TASKS, split_task

import fairlead
from fairlead.algorithms.shared import preferred
from fairlead.algorithms.shared.offline import anchor
from fairlead.algorithms.shared.online import safeguards
from fairlead.data.sources.write import write_jsonl
from fairlead.results.diagnostics import defects


@contextmanager
def hide_preferred(**penalties: float) -> Iterator[None]:
    """Treat the reward model like a published one or a judge, whose preferred responses are unknown."""
    with patch.object(preferred, "list_preferred", return_value=[]), patch.dict(safeguards.PENALTIES, penalties):
        yield


CHANGES: dict[str, Callable[[], AbstractContextManager[Any]]] = {
    "sft": nullcontext,
    "dpo": nullcontext,
    "dpo-no-likelihood": partial(patch.object, anchor, "SUM_WEIGHT", 0.0),
    "dpo-no-endings": partial(
        patch.object, anchor, "find_shared_endings", lambda batch: torch.zeros_like(batch.loss_mask)
    ),
    "ppo": nullcontext,
    "ppo-no-bound": partial(patch.object, safeguards, "bound_scores", lambda scores, *_: scores),
    "ppo-no-penalties": partial(patch.dict, safeguards.PENALTIES, dict.fromkeys(safeguards.PENALTIES, 0.0)),
    "ppo-no-repetition": partial(patch.dict, safeguards.PENALTIES, repetition=0.0),
    "ppo-no-off-topic": partial(patch.dict, safeguards.PENALTIES, off_topic=0.0),
    "ppo-no-parroting": partial(patch.object, defects, "_measure_copying", return_value=0.0),
    "ppo-no-length": partial(patch.dict, safeguards.PENALTIES, length=0.0, unfinished=0.0),
    "ppo-no-short": partial(patch.object, safeguards, "LENGTH_QUANTILE", 0.5),
    "ppo-no-imitation": partial(patch.object, safeguards, "_is_worth_imitating", return_value=False),
    "ppo-no-open-ended": partial(patch.object, safeguards, "OPEN_ENDED_LOSS", math.inf),
    "ppo-reward-only": hide_preferred,
    "ppo-reward-only-no-repetition": partial(hide_preferred, repetition=0.0),
    "rloo": nullcontext,
    "rloo-no-repetition": partial(patch.dict, safeguards.PENALTIES, repetition=0.0),
    "raft": nullcontext,
    "raft-no-short": partial(patch.object, safeguards, "LENGTH_QUANTILE", 0.5),
}
"""The change to the code for each arm. The first word of its name is the algorithm."""


def train(name: str, algorithm: str, settings: dict[str, Any]) -> None:
    if read_summary(name).get("status") != "finished":
        fairlead.train(algorithm, {"run.name": name, "train.check_prompts": 0, "train.num_samples": 0, **settings})


def train_arm(task: str, arm: str, seed: int) -> Path:
    """Train an arm and the models that it needs in the current folder, and return its run directory."""
    train("sft", "sft", {"model.path": TASKS[task].model, "data.path": "demonstrations.jsonl"})
    algorithm = arm.partition("-")[0]
    if algorithm == "sft":
        return Path("runs", "sft")
    settings: dict[str, Any] = {"model.path": "runs/sft", "data.path": "pairs.jsonl"}
    if algorithm != "dpo":
        train("reward", "reward", settings)
        settings |= {"data.path": "prompts.jsonl", f"{algorithm}.reward": "runs/reward"}
    with CHANGES[arm]():
        train(f"{arm}-{seed}", algorithm, settings | {"seed": seed, "data.eval_fraction": 0})
    return Path("runs", f"{arm}-{seed}")


def measure_arm(task: str, arm: str, seed: int, data: Path) -> dict[str, Any]:
    files = split_task(TASKS[task], data, seed=0)
    for name, rows in files.items():
        write_jsonl(Path(f"{name}.jsonl"), rows)
    result = {"task": task, "arm": arm, "seed": seed, "commit": results_file.read_commit()}
    run = train_arm(task, arm, seed)
    for decoding in ("greedy", "sampled"):
        judged = judge_model(task, run / "model", files["tests"], is_sampled=decoding == "sampled")
        write_jsonl(run / f"judged-{decoding}.jsonl", judged)
        result[decoding] = {name: round(fmean(each[name] for each in judged), 4) for name in MEASURES}
    return result


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--tasks", nargs="+", choices=TASKS, default=["articles", "reviews", "science", "stories"])
    parser.add_argument("--arms", nargs="+", choices=CHANGES, default=list(CHANGES))
    parser.add_argument("--seeds", nargs="+", type=int, default=[0])
    parser.add_argument("--work", type=Path, default=Path("runs/bench-ablations"))
    parser.add_argument("--out", type=Path, default=results_file.BENCHMARKS / "results" / "ablations.json")
    arguments = parser.parse_args()
    if not os.environ.get("FAIRLEAD_DATA"):
        parser.error("set FAIRLEAD_DATA to a folder with the data that benchmarks/README.md lists")
    data = Path(os.environ["FAIRLEAD_DATA"]).resolve()
    for seed, arm, task in itertools.product(arguments.seeds, arguments.arms, arguments.tasks):
        path = arguments.work.resolve() / task / f"{arm}-{seed}.result"
        path.parent.mkdir(parents=True, exist_ok=True)
        if not path.is_file():
            with chdir(path.parent):
                write_jsonl(path, [measure_arm(task, arm, seed, data)])
    cases = [read_jsonl(path)[0] for path in sorted(arguments.work.glob("*/*.result"))]
    cases = results_file.merge_cases(arguments.out, cases, ("task", "arm", "seed"))
    results_file.write(arguments.out, "make bench NAME=ablations", cases, ("torch", "transformers", "peft"))


if __name__ == "__main__":
    main()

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
from collections.abc import Callable
from contextlib import AbstractContextManager, chdir, nullcontext
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from statistics import fmean
from typing import Any
from unittest.mock import patch

from benchmarks.common import results_file
from benchmarks.defaults.tasks import read_jsonl
from benchmarks.quality.judge import judge_model
from benchmarks.quality.run import read_summary
from benchmarks.quality.scoring import MEASURES
from benchmarks.quality.tasks import TASKS, split_task

import fairlead
from fairlead.data.sources.write import write_jsonl
from fairlead.results.diagnostics import defects
from fairlead.run.interventions import preferred_imitation, start_scores


@dataclass(frozen=True, slots=True)
class Arm:
    removed: tuple[str, ...] = ()
    """The interventions that the run goes without."""
    change_code: Callable[[], AbstractContextManager[Any]] = nullcontext


# This treats the reward model like a published one, whose chosen responses are unknown.
hide_chosen = partial(patch.object, start_scores, "has_chosen_responses", return_value=False)

ARMS = {
    "sft": Arm(),
    "dpo": Arm(),
    "dpo-no-likelihood": Arm(("preferred_likelihood",)),
    "dpo-no-endings": Arm(("protected_endings",)),
    "ppo": Arm(),
    "ppo-no-bound": Arm(("reward_bound",)),
    "ppo-no-penalties": Arm(("repetition_penalty", "off_topic_penalty", "unfinished_penalty", "length_penalty")),
    "ppo-no-repetition": Arm(("repetition_penalty",)),
    "ppo-no-off-topic": Arm(("off_topic_penalty",)),
    "ppo-no-parroting": Arm(change_code=partial(patch.object, defects, "_measure_copying", return_value=0.0)),
    "ppo-no-length": Arm(("unfinished_penalty", "length_penalty")),
    "ppo-no-imitation": Arm(("preferred_imitation",)),
    "ppo-no-open-ended": Arm(change_code=partial(patch.object, preferred_imitation, "OPEN_ENDED_LOSS", math.inf)),
    "ppo-reward-only": Arm(change_code=hide_chosen),
    "ppo-reward-only-no-repetition": Arm(("repetition_penalty",), hide_chosen),
    "rloo": Arm(),
    "rloo-no-repetition": Arm(("repetition_penalty",)),
    "raft": Arm(),
}
"""The first word of an arm's name is its algorithm."""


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
    if removed := ARMS[arm].removed:
        settings["train.interventions"] = [f"-{name}" for name in removed]
    with ARMS[arm].change_code():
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
    parser.add_argument("--arms", nargs="+", choices=ARMS, default=list(ARMS))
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

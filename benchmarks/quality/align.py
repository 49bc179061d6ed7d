"""Runs `fairlead align` on tasks for a small base model, with only paths set, and judges the responses.

    FAIRLEAD_DATA=FOLDER make bench NAME=align ARGS="--tasks reviews --methods auto dpo"

Each run uses one thread. The same command resumes.
"""

from __future__ import annotations

import argparse
import json
import os
from contextlib import chdir
from pathlib import Path
from typing import Any

from benchmarks.common import results_file
from benchmarks.quality.run import call_fairlead, describe_run, read_summary, train
from benchmarks.quality.tasks import TASKS, split_task

from fairlead.data.sources.write import write_jsonl

OUT = results_file.BENCHMARKS / "results" / "align.json"


def count_child_seconds() -> float:
    times = os.times()
    return times.children_user + times.children_system


def prepare_task(task: str, seed: int, data: Path) -> None:
    """Write the task's files to the working directory, and train its SFT model."""
    for part, rows in split_task(TASKS[task], data, seed).items():
        write_jsonl(Path(f"{part}.jsonl"), rows)
    train("sft", "sft", f"model.path={TASKS[task].model}", "data.path=demonstrations.jsonl", f"seed={seed}")


def measure(task: str, method: str, seed: int) -> dict[str, Any]:
    """Align the task's SFT model in the working directory. The CPU time is unknown if the run was resumed."""
    name = f"align-{method}"
    clock = Path(f"{name}.seconds")
    if read_summary(name).get("status") != "finished":
        is_new = not Path("runs", name).exists()
        started = count_child_seconds()
        paths = ["model.path=runs/sft", "data.path=pairs.jsonl", f"run.name={name}"]
        call_fairlead("align", *paths, f"method={method}", f"seed={seed}")
        clock.write_text(json.dumps(round(count_child_seconds() - started) if is_new else None))
    return {
        "task": task,
        "method": method,
        "seed": seed,
        "trained_with": read_summary(name)["model_stage"],
        "cpu_seconds": json.loads(clock.read_text()),
        "start": describe_run(task, "sft")["good"],
        **describe_run(task, name),
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--tasks", nargs="+", choices=TASKS, default=["pleasant", "reviews"])
    parser.add_argument("--methods", nargs="+", default=["auto", "dpo"])
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--work", type=Path, default=Path("runs/bench-quality"))
    arguments = parser.parse_args()
    if not os.environ.get("FAIRLEAD_DATA"):
        parser.error("set FAIRLEAD_DATA to a folder with the data that benchmarks/README.md lists")
    os.environ["OMP_NUM_THREADS"] = "1"
    data = Path(os.environ["FAIRLEAD_DATA"]).resolve()

    for task in arguments.tasks:
        home = arguments.work / f"{task}-{arguments.seed}"
        home.mkdir(parents=True, exist_ok=True)
        for method in arguments.methods:
            with chdir(home):
                prepare_task(task, arguments.seed, data)
                case = measure(task, method, arguments.seed)
            print(json.dumps(case), flush=True)
            cases = results_file.merge_cases(OUT, [case], ("task", "method", "seed"))
            results_file.write(OUT, "make bench NAME=align", cases, ("torch", "transformers", "peft"))


if __name__ == "__main__":
    main()

"""Compares the routes from a file of pairs or thumbs to a model.

    FAIRLEAD_DATA=FOLDER make bench NAME=jobs ARGS="arena --tasks records terse --routes default sft --seeds 0"

Without options, this runs every route on the tasks that are not reserved. The same command resumes. The results file
gets each trial when it ends, and keeps its other rows. benchmarks/methods/arena.md has the method.
"""

from __future__ import annotations

import argparse
import itertools
import os
from collections.abc import Sequence
from pathlib import Path

from benchmarks.common import results_file
from benchmarks.jobs.arena import stages
from benchmarks.jobs.arena.routes import BEFORE, ROUTES
from benchmarks.jobs.arena.tasks import TASKS
from benchmarks.jobs.arena.trial import run_trial

COMMAND = "make bench NAME=jobs ARGS=arena"
OPEN_TASKS = [name for name, task in TASKS.items() if not task.is_reserved]


def main(options: Sequence[str]) -> None:
    parser = argparse.ArgumentParser(COMMAND, description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--tasks", nargs="+", choices=TASKS, default=OPEN_TASKS)
    parser.add_argument("--routes", nargs="+", choices=[BEFORE, *ROUTES], default=[BEFORE, *ROUTES])
    parser.add_argument("--seeds", nargs="+", type=int, default=[0])
    parser.add_argument("--work", type=Path, default=Path("runs/bench-arena"))
    parser.add_argument("--out", type=Path, default=results_file.BENCHMARKS / "results" / "arena.json")
    parser.add_argument("--stages", type=Path, default=stages.FILE, help="the file for the responses of each stage")
    arguments = parser.parse_args(options)
    if not os.environ.get("FAIRLEAD_DATA"):
        parser.error("set FAIRLEAD_DATA to a folder with the data that benchmarks/README.md lists")
    data = Path(os.environ["FAIRLEAD_DATA"]).resolve()

    for seed, task, route in itertools.product(arguments.seeds, arguments.tasks, arguments.routes):
        # The starting model and the test prompts are the same for all seeds.
        case = run_trial(task, route, 0 if route == BEFORE else seed, data, arguments.work.resolve(), arguments.stages)
        print(f"{task} {route} {seed}: {case['greedy']:.2f} greedy, {case['sampled']:.2f} sampled", flush=True)
        cases = results_file.merge_cases(arguments.out, [case], ("task", "route", "seed"))
        results_file.write(arguments.out, COMMAND, cases, ("torch", "transformers", "peft"))

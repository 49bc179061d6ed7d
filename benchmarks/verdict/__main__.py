"""Scores the rules of selection and of the verdict against an independent judge.

    python -m benchmarks.verdict                                         # replays the corpus, in seconds
    FAIRLEAD_DATA=FOLDER python -m benchmarks.verdict --record TASK ...  # trains and measures these tasks first

With FAIRLEAD_DATA, it also counts false alarms on responses that people rated, and writes the results file.
"""

from __future__ import annotations

import argparse
import json
import os
from contextlib import chdir
from pathlib import Path

from benchmarks.common import results_file
from benchmarks.verdict.false_alarms import count_false_alarms
from benchmarks.verdict.record import record_run
from benchmarks.verdict.replay import CORPUS, count_errors, replay_run
from benchmarks.verdict.tasks import TASKS
from benchmarks.verdict.train import train_task


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--record", nargs="+", choices=TASKS, default=[])
    parser.add_argument("--work", type=Path, default=Path("runs/bench-verdict"))
    arguments = parser.parse_args()
    has_data = bool(os.environ.get("FAIRLEAD_DATA"))
    if arguments.record and not has_data:
        parser.error("set FAIRLEAD_DATA to a folder with the data that benchmarks/README.md lists")
    data = Path(os.environ.get("FAIRLEAD_DATA", "")).resolve()
    for task in arguments.record:
        (arguments.work / task).mkdir(parents=True, exist_ok=True)
        with chdir(arguments.work / task):
            train_task(TASKS[task], data, results_file.BENCHMARKS.parent / "src")
            for name in TASKS[task].runs:
                record_run(task, name, data)
    runs = [replay_run(path) for path in sorted(CORPUS.glob("*.json.gz"))]
    tuning = [run for run in runs if not run["is_set_aside"]]
    for run in tuning:
        for checkpoint in run["checkpoints"]:
            print(run["task"], run["run"], *checkpoint.values(), sep=" | ")
    totals = {"tuning": count_errors(tuning), "set_aside": count_errors([run for run in runs if run["is_set_aside"]])}
    if has_data:
        totals["false_alarms"] = count_false_alarms(data)
        out = results_file.BENCHMARKS / "results" / "verdict.json"
        results_file.write(out, "make bench NAME=verdict", runs, ("torch", "transformers"), **totals)
    print(json.dumps(totals, indent=1))


if __name__ == "__main__":
    main()

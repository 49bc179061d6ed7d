"""Measures what one fast path saves, on a job that suits it.

    FAIRLEAD_DATA=FOLDER make bench NAME=fast-paths ARGS="--paths frozen_layers"

Two processes run the same job, one of them without the path, and take turns after every step or round.
"""

from __future__ import annotations

import argparse
import os
import sys
from pathlib import Path
from typing import Any

import torch
from benchmarks.common import results_file
from benchmarks.quality.tasks import Row, read_politeness
from benchmarks.speed.protocol import Worker
from benchmarks.speed.run import Training, build_training_job, take_turns

from fairlead.ops import onednn

JOBS: dict[str, tuple[Training, dict[str, Any]]] = {
    "frozen_layers": (Training("ppo", 16, 4, steps_per_round=2, max_new_tokens=32), {"model.adapter.last_n_layers": 2}),
}
"""The job of each path, and the settings without which the path does not apply."""


def measure_path(path: str, data: list[Row]) -> dict[str, Any]:
    case, settings = JOBS[path]
    job = build_training_job(case, data)
    job["settings"] |= settings

    workers = {
        "with": Worker(sys.executable, "fairlead_side", job),
        "without": Worker(sys.executable, "fairlead_side", job | {"disabled_path": path}),
    }
    origin = {"commit": results_file.read_commit(), "processor": onednn.cpu_name(), "threads": torch.get_num_threads()}
    return {"path": path, **origin, "sides": take_turns(workers)}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--paths", nargs="+", choices=JOBS, default=list(JOBS))
    parser.add_argument("--out", type=Path, default=results_file.BENCHMARKS / "results" / "fast-paths.json")
    options = parser.parse_args()
    if not os.environ.get("FAIRLEAD_DATA"):
        parser.error("set FAIRLEAD_DATA to a folder that contains instruction_preference/")

    data = read_politeness(Path(os.environ["FAIRLEAD_DATA"]))
    for path in options.paths:
        print(path, file=sys.stderr, flush=True)
        cases = results_file.merge_cases(options.out, [measure_path(path, data)], ("path",))
        results_file.write(options.out, "make bench NAME=fast-paths", cases, ("torch", "transformers", "peft"))


if __name__ == "__main__":
    main()

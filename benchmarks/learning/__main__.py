"""Runs the learning benchmark, and prints its tables. benchmarks/methods/learning.md has the method."""

from __future__ import annotations

import argparse
import os
import sys
from pathlib import Path

from benchmarks.common.results_file import BENCHMARKS
from benchmarks.learning.run import Runner
from benchmarks.learning.tasks import PRETRAINED_TASKS, TASKS
from benchmarks.learning.variants import QUESTIONS, SEEDS, VARIANTS


def main() -> int:
    parser = argparse.ArgumentParser(prog="make bench NAME=learning", description=__doc__)
    parser.add_argument("names", nargs="*", default=["defaults"])
    parser.add_argument("--tasks", nargs="+", choices=[*TASKS, *PRETRAINED_TASKS], default=list(TASKS), metavar="TASK")
    parser.add_argument("--seeds", type=int, default=len(SEEDS))
    parser.add_argument("--workers", type=int, default=os.cpu_count())
    parser.add_argument("--work", type=Path, default=Path("runs/learning"))
    parser.add_argument("--out", type=Path, default=BENCHMARKS / "results" / "learning.jsonl")
    options = parser.parse_args()
    variants = {}
    for name in options.names:
        variants |= QUESTIONS.get(name) or {name: VARIANTS[name]}
    return Runner(options.work.resolve(), options.out, options.workers).run(variants, options.tasks, options.seeds)


if __name__ == "__main__":
    sys.exit(main())

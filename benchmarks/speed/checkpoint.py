"""Measures the share of a run's time that is spent saving checkpoints, at default settings.

    make bench NAME=checkpoint
    make bench NAME=checkpoint ARGS="--minutes 1 --layers 2 --width 64 --save-every 20s"

It runs SFT on rows of random words through `fairlead.train`, with full fine-tuning and with LoRA, for eleven minutes
each. Such a run contains one periodic save (`train.save_every` is ten minutes) and the final save, so its share is
higher than that of a long run. The share of a long run, one save per ten minutes, is reported too.
"""

from __future__ import annotations

import argparse
import json
import statistics
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import pairwise
from pathlib import Path
from typing import Any

from benchmarks.common import results_file
from benchmarks.memory.shared_roles import pairs, write_base, write_rows

import fairlead
from fairlead.config import TrainSection, parse_interval
from fairlead.training.checkpointer import Checkpointer

BENCHMARKS = Path(__file__).resolve().parents[1]
BOUND = 0.02
DEFAULT = str(TrainSection().save_every)
CALIBRATION = 4
"""The number of steps whose median duration determines how many steps fit into the time limit."""


@contextmanager
def timed_saves() -> Iterator[list[float]]:
    """Record the duration of every call that writes a checkpoint, including the removal of old checkpoints."""
    seconds: list[float] = []
    original = Checkpointer.after_step

    def timed(self: Checkpointer, progress: Any) -> None:
        existed, began = self.path(progress.step).exists(), time.monotonic()
        original(self, progress)
        if not existed and self.path(progress.step).exists():
            seconds.append(time.monotonic() - began)

    Checkpointer.after_step = timed
    try:
        yield seconds
    finally:
        Checkpointer.after_step = original


def measure_case(case: str, settings: dict[str, Any], minutes: float) -> dict[str, Any]:
    def train(name: str, steps: int, save_every: str) -> fairlead.RunResult:
        overrides = {"run.name": f"{case} {name}", "train.steps": steps, "train.save_every": save_every}
        return fairlead.train({"algorithm": "sft"}, settings | overrides)

    lines = (train("calibration", CALIBRATION, "never").path / "metrics.jsonl").read_text().splitlines()
    timestamps = [json.loads(line)["seconds"] for line in lines]
    step = statistics.median(after - before for before, after in pairwise(timestamps))
    with timed_saves() as saves:
        result = train("timed", max(1, round(60 * minutes / step)), settings["train.save_every"])
    size = sum(f.stat().st_size for f in next((result.path / "checkpoints").iterdir()).iterdir())
    share, (_, interval) = sum(saves) / result.summary["seconds"], parse_interval(settings["train.save_every"])
    return {
        "case": case,
        "metric": "share of the run's time",
        "unit": "1",
        "ours": round(share, 5),
        "bound": BOUND,
        "long_run": round(statistics.median(saves) / interval, 5),
        "seconds_of_a_save": round(statistics.median(saves), 3),
        "seconds_of_a_step": round(step, 3),
        "saves": len(saves),
        "steps": result.summary["steps"],
        "checkpoint_mb": round(size / 1e6, 1),
        "agree": share <= BOUND,
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--width", type=int, default=512, help="hidden size; each attention head is 64 wide")
    parser.add_argument("--layers", type=int, default=8)
    parser.add_argument("--minutes", type=float, default=11.0, help="duration of each run")
    parser.add_argument("--save-every", default=DEFAULT, help="train.save_every; the bound is for the default")
    parser.add_argument("--out", type=Path, default=BENCHMARKS / "results" / "checkpoint.json")
    args = parser.parse_args()
    with tempfile.TemporaryDirectory(dir=BENCHMARKS) as name:  # Write to a real disk, because /tmp may be in memory.
        folder = Path(name)
        rows = pairs(512, 64, 64)
        files = write_rows(folder / "rows", rows)
        num_parameters = write_base(folder / "base", rows, args.width, args.layers)
        common = {
            "run.directory": str(folder / "runs"),
            "model.path": str(folder / "base"),
            "model.device": "cpu",
            "data.path": files["sft"],
            "data.template": "plain",
            "data.max_length": 128,
            "data.cache": "none",
            "train.batch_size": 8,
            "train.num_samples": 0,
            "train.save_every": args.save_every,
            "tracking.console": False,
        }
        cases = [
            {"parameters": num_parameters, **measure_case(case, common | overrides, args.minutes)}
            for case, overrides in (("full fine-tuning", {}), ("LoRA", {"model.adapter": "lora"}))
        ]
    for result in cases:
        print(f"{result['case']:20} {result['ours']:.4%} of the time, {result['seconds_of_a_save']} s per save")
    command = f"make bench NAME=checkpoint ARGS={' '.join(sys.argv[1:])!r}"
    packages = ("torch", "transformers", "peft", "safetensors")
    results_file.write(args.out, command, cases, packages, save_every=args.save_every)


if __name__ == "__main__":
    main()

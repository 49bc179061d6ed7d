"""Compares the first steps of DPO with LoRA in bfloat16 with those in float32, and times the single rounding.

    FAIRLEAD_DATA=FOLDER make bench NAME=half-precision

Three processes train on the same pairs and take turns after every step: one in float32, one in bfloat16, and one in
bfloat16 with peft's layers. Each step has new pairs, so its margin shows what the earlier steps have taught. The times
mean little on a processor without bfloat16 instructions.
"""

from __future__ import annotations

import argparse
import os
import sys
from pathlib import Path
from typing import Any

from benchmarks.common import results_file
from benchmarks.quality.tasks import Row, read_politeness
from benchmarks.speed.protocol import Worker
from benchmarks.speed.run import Training, build_training_job, take_turns

from fairlead.ops import onednn

TRAINING = Training("dpo", prompts=8, rounds=17)
SETTINGS = {"optim.learning_rate": 4e-5, "optim.schedule": "constant", "train.log_every": 1}
"""The rate is about that at which default DPO starts. It is fixed, because steering would differ between the sides."""
BASES = ("plain", "4bit")


def measure_base(base: str, data: list[Row]) -> dict[str, Any]:
    def start(dtype: str, **options: str) -> Worker:
        job = build_training_job(TRAINING, data)
        job["settings"] |= SETTINGS | {"model.dtype": dtype}
        if base == "4bit":
            job["settings"]["model.quantize"] = {"bits": 4, "compute_dtype": dtype}
        return Worker(sys.executable, "fairlead_side", job | options)

    workers = {
        "float32": start("float32"),
        "bfloat16": start("bfloat16"),
        "peft": start("bfloat16", disabled_path="single_rounding"),
    }
    return {"base": base, "processor": onednn.cpu_name(), "sides": take_turns(workers)}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--bases", nargs="+", choices=BASES, default=BASES)
    parser.add_argument("--out", type=Path, default=results_file.BENCHMARKS / "results" / "half-precision.json")
    options = parser.parse_args()
    if not os.environ.get("FAIRLEAD_DATA"):
        parser.error("set FAIRLEAD_DATA to a folder that contains instruction_preference/")

    data = read_politeness(Path(os.environ["FAIRLEAD_DATA"]))
    for base in options.bases:
        cases = results_file.merge_cases(options.out, [measure_base(base, data)], ("base",))
        results_file.write(options.out, "make bench NAME=half-precision", cases, ("torch", "peft", "bitsandbytes"))


if __name__ == "__main__":
    main()

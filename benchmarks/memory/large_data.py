"""Measures how the private memory and the CPU time of a run grow with its number of rows.

    make bench NAME=large-data ARGS="--stage dpo --rows 100000 1000000"

Each size is a complete run of four steps on a tiny random Llama, with an empty cache and one thread. Memory is sampled
every 20 ms, on Linux. "Private" excludes mapped files, which processes share and the system can evict.
"""

from __future__ import annotations

import argparse
import os
import random
import sys
import time
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import psutil
from benchmarks.common import results_file
from benchmarks.memory.growth import STAGES, Load, child_cpu_seconds, save_model, text, write_rows

LOAD = Load(prompt=8, response=8)


def measure(stage: str, num_rows: int) -> dict[str, Any]:
    rng, private = random.Random(0), 0
    with TemporaryDirectory() as name:
        folder = Path(name)
        rows = ({"prompt": text(rng, LOAD.prompt), **STAGES[stage].columns(rng, LOAD)} for _ in range(num_rows))
        settings = [
            f"model.path={save_model(folder / 'model', LOAD.vocabulary)}",
            "data.template=plain",
            "train.steps=4",
        ]
        settings += [f"data.path={write_rows(folder / 'rows.jsonl', rows)}", "data.cache=cache", "data.workers=1"]
        settings += [f"{stage}.{key}={value}" for key, value in STAGES[stage].settings(LOAD).items()]
        settings += ["train.batch_size=8", "train.check_prompts=0"]
        before, environment = child_cpu_seconds(), os.environ | {"OMP_NUM_THREADS": "1"}
        process = psutil.Popen(
            [sys.executable, "-m", "fairlead", "train", stage, *settings], cwd=folder, env=environment
        )
        while process.poll() is None:
            memory = process.memory_info()
            private = max(private, memory.rss - memory.shared)
            time.sleep(0.02)
        if process.returncode:
            sys.exit(process.returncode)
        cached = sum(path.stat().st_size for path in folder.glob("cache/**/*.arrow"))
    seconds = round(child_cpu_seconds() - before)
    return {
        "stage": stage,
        "rows": num_rows,
        "private MB": round(private / 1e6),
        "cache MB": round(cached / 1e6),
        "seconds": seconds,
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--stage", choices=("sft", "dpo", "ppo"), default="sft")
    parser.add_argument("--rows", type=int, nargs="+", default=(300_000, 3_000_000))
    arguments = parser.parse_args()
    cases = [measure(arguments.stage, num_rows) for num_rows in arguments.rows]
    print(*cases, sep="\n")
    out = results_file.BENCHMARKS / "results" / "large-data.json"
    results_file.write(out, "make bench NAME=large-data", cases, ("torch", "pyarrow", "tokenizers"))


if __name__ == "__main__":
    main()

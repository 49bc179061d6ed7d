"""Measures the memory of each rank of a sharded run, and its step time against a plain FSDP2 loop, over gloo.

make bench NAME=sharding ARGS="memory --models lora --ranks 1 2 4"
make bench NAME=sharding ARGS="speed"
"""

from __future__ import annotations

import argparse
import json
import os
import sys
import time
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import Any

import psutil
from benchmarks.common import results_file

OUT = results_file.BENCHMARKS / "results" / "sharding.json"
MODELS = {"lora": "HuggingFaceTB/SmolLM2-1.7B-Instruct", "full": "HuggingFaceTB/SmolLM2-360M-Instruct"}
SPEED_MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
SPEED_RANKS = 2
POLL_SECONDS = 0.05


def read_private_bytes(process: psutil.Process) -> int:
    """Pages that are mapped from files do not count, because all ranks share them and the system can drop them."""
    memory = process.memory_info()
    return memory.rss - memory.shared


def launch(num_ranks: int, task: str, model: str, **environment: str) -> tuple[Any, int]:
    """Run a function of `sharded_ranks` under torchrun. Return its result, and the highest memory of any rank."""
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1"]
    with TemporaryDirectory() as folder:
        command = [*torchrun, f"--nproc-per-node={num_ranks}", "-m", "benchmarks.memory.sharded_ranks"]
        process = psutil.Popen([*command, task, model, folder], env=os.environ | {"OMP_NUM_THREADS": "1"} | environment)
        peak = 0
        ranks: list[psutil.Process] = []
        while process.poll() is None:
            try:
                ranks = ranks if len(ranks) == num_ranks else process.children()
                peak = max([peak, *map(read_private_bytes, ranks)])
            except psutil.Error:
                ranks = []
            time.sleep(POLL_SECONDS)
        if process.returncode:
            raise SystemExit(f"{task} failed on {num_ranks} ranks")
        return json.loads(Path(folder, "result.json").read_bytes()), peak


def measure_memory(kind: str, num_ranks: int) -> dict[str, Any]:
    # glibc then returns freed tensors to the system, so the peak is that of the live ones. Huge pages keep that fast.
    planned, peak = launch(
        num_ranks, f"train_{kind}", MODELS[kind], MALLOC_MMAP_THRESHOLD_="65536", THP_MEM_ALLOC_ENABLE="1"
    )
    return {"case": kind, "ranks": num_ranks, "model": MODELS[kind], **planned, "peak": peak}


def measure_speed() -> dict[str, Any]:
    seconds = {side: median(launch(SPEED_RANKS, f"time_{side}", SPEED_MODEL)[0]) for side in ("fairlead", "plain")}
    return {"case": "speed", "ranks": SPEED_RANKS, "model": SPEED_MODEL, **seconds}


def store(case: dict[str, Any]) -> None:
    print(json.dumps(case), flush=True)
    cases = results_file.merge_cases(OUT, [case], ("case", "ranks"))
    results_file.write(OUT, "make bench NAME=sharding", cases, ("torch", "transformers", "peft"))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("part", nargs="?", choices=("memory", "speed"))
    parser.add_argument("--models", nargs="+", choices=MODELS, default=list(MODELS))
    parser.add_argument("--ranks", nargs="+", type=int, default=[1, 2, 4])
    arguments = parser.parse_args()
    if arguments.part != "memory":
        store(measure_speed())
    if arguments.part != "speed":
        for kind in arguments.models:
            for num_ranks in arguments.ranks:
                store(measure_memory(kind, num_ranks))


if __name__ == "__main__":
    main()

"""Measures `fairlead inspect`, loading JSON Lines, and near-duplicate search compared with datasketch's MinHash.

    make bench NAME=data FAIRLEAD_DATA=folder ARGS="--megabytes 100"

The rows come from UltraFeedback, with their words shuffled so that no two are alike. Times are CPU seconds, because
the machine may be shared. The results go to benchmarks/results/data.json.
"""

from __future__ import annotations

import argparse
import csv
import json
import os
import random
import statistics
import sys
import tempfile
from collections.abc import Iterator
from importlib.metadata import version
from pathlib import Path
from typing import Any

from benchmarks.common import side_by_side as bench

REPEATS = 3
REMARK = (
    "Loading: the increase in peak memory, divided by the file size. Near duplicates: 3,000 pairs plus a copy of each "
    "with one word changed, at similarity 0.8; both sides compare their candidates exactly."
)
LOAD = """
import json, os, sys, time
from fairlead.data.reading.records import load_records
from fairlead.types import Demonstration, Preference
def memory(name): return int(open("/proc/self/status").read().partition(name)[2].split()[0]) * 1024
before, began = memory("VmRSS:"), time.process_time()
records, _ = load_records(sys.argv[1], {"pairs": Preference, "conversations": Demonstration}[sys.argv[2]])
print(json.dumps([len(records), time.process_time() - began, memory("VmHWM:") - before]))
"""
NEAR = """
import json, sys, time
from fairlead.data.filtering.near_duplicates import near_duplicates
job = json.load(open(sys.argv[1]))
began = time.process_time()
found = near_duplicates(job["records"], job["similarity"])
json.dump({"seconds": time.process_time() - began, "found": len(found)}, open(sys.argv[2], "w"))
"""


def pairs(source: Path) -> Iterator[dict[str, str]]:
    """Yield an endless stream of pairs with the lengths and words of real ones."""
    rows = [json.loads(line) for line in source.read_text("utf-8").splitlines()]
    rng = random.Random(1)
    while True:
        row = rng.choice(rows)
        columns = {name: row[name].split(" ") for name in ("prompt", "chosen", "rejected")}
        for words in columns.values():
            rng.shuffle(words)
        yield {name: " ".join(words) for name, words in columns.items()}


def conversation(pair: dict[str, str]) -> dict[str, Any]:
    turns = (("user", pair["prompt"]), ("assistant", pair["chosen"]), ("user", "And?"), ("assistant", pair["rejected"]))
    return {"messages": [{"role": role, "content": content} for role, content in turns]}


def time_command(*arguments: str | Path) -> tuple[float, str]:
    """Run Python in a new process and return its CPU seconds, including startup, and its output."""
    with tempfile.TemporaryFile("w+") as out:
        process = os.posix_spawn(
            sys.executable,
            [sys.executable, *map(str, arguments)],
            os.environ,
            file_actions=[(os.POSIX_SPAWN_DUP2, out.fileno(), 1)],
        )
        _, status, usage = os.wait4(process, 0)
        out.seek(0)
        if status:
            raise SystemExit(f"{arguments} failed")
        return usage.ru_utime + usage.ru_stime, out.read()


def measure_inspect(source: Path, folder: Path) -> dict[str, float]:
    rows = pairs(source)
    small, large = folder / "pairs.jsonl", folder / "pairs.csv"
    small.write_text("".join(json.dumps(next(rows)) + "\n" for _ in range(1600)), "utf-8")
    with large.open("w", encoding="utf-8", newline="") as file:
        table = csv.DictWriter(file, ("prompt", "chosen", "rejected"))
        table.writeheader()
        while file.tell() < 30e6:
            table.writerow(next(rows))
    return {
        name: statistics.median(time_command("-m", "fairlead", "inspect", file)[0] for _ in range(REPEATS))
        for name, file in {"1,600 pairs": small, "30 MB of CSV": large}.items()
    }


def measure_loading(source: Path, folder: Path, kind: str, megabytes: int) -> dict[str, Any]:
    """Measure loading a file of the given size. Beyond 100 MB, the same rows repeat."""
    rows, path = pairs(source), folder / f"{kind}.jsonl"
    with path.open("w", encoding="utf-8") as file:
        lines = list[str]()
        while file.tell() < min(megabytes, 100) * 1e6:
            pair = next(rows)
            lines.append(json.dumps(pair if kind == "pairs" else conversation(pair), ensure_ascii=False) + "\n")
            file.write(lines[-1])
        while file.tell() < megabytes * 1e6:
            file.writelines(lines)
    size = path.stat().st_size
    num_rows, seconds, memory = json.loads(time_command("-c", LOAD, path, kind)[1])
    path.unlink()
    return {"kind": kind, "MB": size / 1e6, "rows": num_rows, "seconds": seconds, "memory_per_byte": memory / size}


def measure_near_duplicates(source: Path) -> dict[str, Any]:
    rows = pairs(source)
    first = [list(next(rows).values()) for _ in range(3000)]
    copies = [[text + " changed" for text in texts] for texts in first]
    job, runs = {"records": [*first, *copies], "similarity": 0.8}, list[tuple[bench.Result, bench.Result]]()
    for _ in range(REPEATS):
        runs.append((bench.run([sys.executable, "-c", NEAR], job), bench.run_peer("near.py", job)))
    ratios = [peer["seconds"] / ours["seconds"] for ours, peer in runs]
    ours, peer = runs[0]
    return {
        "case": "near duplicates",
        "metric": "CPU seconds",
        "ours": statistics.median(result["seconds"] for result, _ in runs),
        "peer": statistics.median(result["seconds"] for _, result in runs),
        "ratio": statistics.median(ratios),
        "ratio_low": min(ratios),
        "ratio_high": max(ratios),
        "agree": abs(ours["found"] - peer["found"]) <= 0.01 * peer["found"],
        "found": [ours["found"], peer["found"]],
        "peer_name": "datasketch",
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--megabytes", type=int, nargs="*", default=[100, 1000], help="sizes of the files to load")
    parser.add_argument("--out", type=Path, default=Path(__file__).parents[1] / "results" / "data.json")
    args = parser.parse_args()
    source = Path(os.environ["FAIRLEAD_DATA"]) / "ultrafeedback" / "train.jsonl"
    with tempfile.TemporaryDirectory() as folder:
        seconds = measure_inspect(source, Path(folder))
        bench.say(f"inspect: {seconds}")
        loads = list[dict[str, Any]]()
        for megabytes in args.megabytes:
            for kind in ("pairs", "conversations"):
                loads.append(measure_loading(source, Path(folder), kind, megabytes))
                bench.say(f"load: {loads[-1]}")
    versions = {name: version(name) for name in ("numpy", "pyarrow")}
    bench.write_results(
        args.out, "data", [measure_near_duplicates(source)], versions, REMARK, inspect_seconds=seconds, loading=loads
    )


if __name__ == "__main__":
    main()

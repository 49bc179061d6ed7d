"""Kills runs of every algorithm hundreds of times, and reports whether each matches an uninterrupted run.

    make chaos                                            200 kills of each algorithm, 20 of them in fresh processes
    make chaos ARGS="ppo rloo --kills 20 --minutes 2"     some algorithms, fewer kills, at most two minutes of each

Nine in ten processes are forked after the imports, so they start in a tenth of a second instead of several seconds.
The results are written to benchmarks/results/chaos.json, which keeps earlier results of other algorithms. The exit code
is 1 if any file differed.
"""

from __future__ import annotations

import argparse
import json
import os
import platform
import shlex
import subprocess
import sys
import tempfile
from datetime import date
from importlib.metadata import version
from pathlib import Path
from typing import Any

from tests.chaos.kills import Tally, kill_and_resume, train_base_model
from tests.chaos.runs import ALGORITHMS

ROOT = Path(__file__).resolve().parents[2]
OUT = ROOT / "benchmarks" / "results" / "chaos.json"


def main() -> int:
    parser = argparse.ArgumentParser("python -m tests.chaos")
    parser.add_argument("algorithms", nargs="*", default=ALGORITHMS, metavar="ALGORITHM", help=", ".join(ALGORITHMS))
    parser.add_argument("--kills", type=int, default=200, help="of each algorithm")
    parser.add_argument("--minutes", type=float, default=30.0, help="at most, of each algorithm")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--out", type=Path, default=OUT)
    arguments = parser.parse_args()
    if unknown := set(arguments.algorithms) - set(ALGORITHMS):
        parser.error(f"no runs of {', '.join(sorted(unknown))}; available: {', '.join(ALGORITHMS)}")
    tallies: list[Tally] = []
    with tempfile.TemporaryDirectory(prefix="chaos-") as name:
        folder = Path(name)
        base = train_base_model(folder)
        for algorithm in arguments.algorithms:
            fresh = arguments.kills // 10
            runs = kill_and_resume(
                algorithm,
                folder / algorithm,
                base,
                forked=arguments.kills - fresh,
                fresh=fresh,
                seconds=60 * arguments.minutes,
                seed=arguments.seed,
            )
            tallies.append(Tally(algorithm))
            for tallies[-1] in runs:
                print(_format_tally(tallies[-1]), end="\r", file=sys.stderr)
            print(_format_tally(tallies[-1]), file=sys.stderr)
            _write_result(arguments.out, tallies[-1], seed=arguments.seed)
    return int(any(tally.mismatches or tally.kills < arguments.kills for tally in tallies))


def _format_tally(tally: Tally) -> str:
    return (
        f"{tally.algorithm}: {tally.kills} kills of {tally.runs} runs, {tally.restarts} restarts, "
        f"{len(tally.mismatches)} files differ, {tally.seconds:.0f} s"
    )


def _write_result(out: Path, tally: Tally, *, seed: int) -> None:
    """Write the result for one algorithm, keeping the entries of the others."""
    before: list[dict[str, Any]] = json.loads(out.read_text("utf-8"))["cases"] if out.is_file() else []
    entry = {"case": tally.algorithm, **tally.as_dict(), "seed": seed, "commit": _get_commit()}
    entry["agree"] = not entry["mismatches"]
    cases = [entry, *(case for case in before if case["case"] != tally.algorithm)]
    result = {
        "command": f"make chaos ARGS={shlex.quote(' '.join(sys.argv[1:]))}" if sys.argv[1:] else "make chaos",
        "commit": _get_commit(),
        "date": date.today().isoformat(),
        "hardware": {"machine": platform.machine(), "cores": os.cpu_count(), "threads": 1},
        "versions": {name: version(name) for name in ("torch", "transformers", "peft", "safetensors")},
        "cases": sorted(cases, key=lambda case: ALGORITHMS.index(case["case"])),
    }
    out.write_text(json.dumps(result, indent=1) + "\n", "utf-8")


def _get_commit() -> str:
    process = subprocess.run(["git", "rev-parse", "--short", "HEAD"], cwd=ROOT, capture_output=True, text=True)
    return process.stdout.strip()


if __name__ == "__main__":
    os.environ.setdefault("TOKENIZERS_PARALLELISM", "false")
    os.environ.setdefault("HF_HUB_OFFLINE", "1")
    sys.exit(main())

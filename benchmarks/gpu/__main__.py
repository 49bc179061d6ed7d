"""Checks and measures Fairlead on one GPU, and writes one JSON file: ``make bench NAME=gpu ARGS="--out FILE"``.

Every job runs in a process of its own. The file is rewritten after each result, so nothing is lost if time runs out.
"""

from __future__ import annotations

import argparse
import json
import os
import sys
import tempfile
from collections.abc import Iterator, Mapping
from datetime import date
from pathlib import Path
from typing import Any

from benchmarks.common.results_file import read_commit
from benchmarks.gpu.bench import Bench
from benchmarks.gpu.check_stage import CHECKS, run_checks
from benchmarks.gpu.commands import time_commands
from benchmarks.gpu.decoding import time_decoding
from benchmarks.gpu.processes import Job, run_job, say
from benchmarks.gpu.recipes import time_recipes
from benchmarks.gpu.report import format_report
from benchmarks.gpu.runs import try_runs
from benchmarks.gpu.steps import CASES, time_steps

STAGES = ("checks", "runs", "steps", "decoding", "commands", "recipes")
PEERS = ("trl", "unsloth")


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.gpu", description=(__doc__ or "").partition("\n\n")[0])
    parser.add_argument("--out", type=Path, required=True, help="path of the results file")
    parser.add_argument("--report", type=Path, help="also write the checks as a Markdown report")
    parser.add_argument("--logs", type=Path, help="keep the output of every job in this folder")
    parser.add_argument("--pairs", type=Path, help="real pairs in JSON Lines (default: UltraFeedback in FAIRLEAD_DATA)")
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct", help="Hub ID or folder of SmolLM2")
    parser.add_argument("--device", default="cuda")
    parser.add_argument("--card", default="H200", help="the name of the GPU, as `fairlead inspect --gpu` takes it")
    for name, choices in (("only", STAGES), ("checks", CHECKS), ("cases", CASES)):
        text = f"run only some of: {', '.join(choices)}"
        parser.add_argument(f"--{name}", nargs="+", choices=choices, default=list(choices), metavar="NAME", help=text)
    for peer in PEERS:
        parser.add_argument(
            f"--{peer}-python", help=f"an interpreter that has {peer}; without it, there is no such peer"
        )
    parser.add_argument("--minutes", type=float, default=20.0, help="stop all jobs after this time (default: 20)")
    parser.add_argument("--rehearse", action="store_true", help="use a tiny model and few rows in every stage")

    args = parser.parse_args()
    if args.pairs is None and "FAIRLEAD_DATA" in os.environ:
        args.pairs = Path(os.environ["FAIRLEAD_DATA"], "ultrafeedback", "train.jsonl")
    if args.only != ["checks"] and not (args.pairs and args.pairs.is_file()):
        parser.error(f"every stage but the checks needs real pairs, and there are none at {args.pairs}: set --pairs")
    return args


def measure_machine(bench: Bench) -> dict[str, Any]:
    outcome = run_job(bench, Job("machine", [[sys.executable, "-m", "benchmarks.gpu.device", bench.device]]))
    if outcome.failure:
        raise SystemExit(f"cannot measure the device {bench.device}: {outcome.failure}")
    return json.loads((outcome.folder / "machine.json").read_bytes())


def run_stage(
    stage: str, bench: Bench, args: argparse.Namespace, results: Mapping[str, Any]
) -> Iterator[dict[str, Any]]:
    limits = results["limits"]
    if stage == "recipes":
        return time_recipes(bench, finished={result["case"] for result in results["recipes"]})
    if stage == "checks":
        return run_checks(bench, args.checks)
    if stage == "runs":
        return try_runs(bench)
    if stage == "steps":
        return time_steps(bench, args.cases, limits)
    if stage == "decoding":
        return time_decoding(bench, limits)
    return time_commands(bench)


def write_results(args: argparse.Namespace, results: Mapping[str, Any]) -> None:
    temporary = args.out.with_name(f".{args.out.name}")
    temporary.write_text(json.dumps(results, indent=1) + "\n")
    temporary.replace(args.out)
    if args.report is not None:
        args.report.write_text(format_report(results), "utf-8")


def has_failed(result: Mapping[str, Any]) -> bool:
    """A peer's failure does not count."""
    ours = result.get("toolkits", {}).get("fairlead", result)
    return ours.get("status") == "failed" or "failure" in ours


def read_finished_recipes(file: Path, commit: str | None) -> list[dict[str, Any]]:
    """Return the cases that an earlier run at the same commit has measured. They are not repeated."""
    earlier = json.loads(file.read_bytes()) if file.is_file() else {}
    if earlier.get("commit") != commit:
        return []
    return [result for result in earlier.get("recipes", []) if not has_failed(result)]


def main() -> int:
    args = parse_arguments()
    args.out.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix="fairlead-gpu-", ignore_cleanup_errors=True) as folder:
        logs = (args.logs or Path(folder, "logs")).resolve()
        logs.mkdir(parents=True, exist_ok=True)
        bench = Bench(
            work=Path(folder),
            logs=logs,
            device=args.device,
            chat_model=args.model,
            pairs=args.pairs and args.pairs.resolve(),
            pythons={peer: python for peer in PEERS if (python := getattr(args, f"{peer}_python"))},
            num_processes=os.cpu_count() or 1,
            seconds=60 * args.minutes,
            is_rehearsal=args.rehearse,
            card=args.card,
        )

        results: dict[str, Any] = {"commit": read_commit(), "date": date.today().isoformat(), **measure_machine(bench)}
        results |= {stage: [] for stage in STAGES}
        results["recipes"] = read_finished_recipes(args.out, results["commit"])
        for stage in args.only:
            for result in run_stage(stage, bench, args, results):
                results[stage].append(result)
                write_results(args, results)

    failed = [result for stage in STAGES for result in results[stage] if has_failed(result)]
    for result in failed:
        say(f"failed: {json.dumps(result)[:400]}")
    say(f"{len(failed)} of {sum(len(results[stage]) for stage in STAGES)} results are failures; see {args.out}")
    return int(bool(failed))


if __name__ == "__main__":
    sys.exit(main())

"""Times whole default commands from start to exit, and TRL on the same training rows and steps.

    FAIRLEAD_DATA=FOLDER make bench NAME=commands ARGS="--cases dpo"

Fairlead runs all its checks and begins with empty caches, and TRL only trains. The models that PPO starts from are
kept in the working folder, and the results file keeps the cases that were not run.
"""

from __future__ import annotations

import argparse
import math
import os
import shutil
import subprocess
import sys
import tempfile
import time
from contextlib import chdir
from pathlib import Path
from typing import Any

import torch
from benchmarks.common import results_file
from benchmarks.quality.run import read_summary, train
from benchmarks.quality.tasks import CHAT, TASKS, split_task
from benchmarks.speed.repeat import repeat_with_trl
from benchmarks.speed.table import format_commands
from benchmarks.verdict.tasks import read_helpful, write_problems
from huggingface_hub.constants import HF_HOME

from fairlead.data.sources.write import write_jsonl
from fairlead.ops import onednn
from fairlead.tracking import RunDirectory

CASES = ("dpo", "grpo", "ppo")


def prepare_inputs(algorithm: str, model: str, data: Path) -> list[str]:
    """Write a command's data, train the models that it starts from, and return its settings."""
    if algorithm == "dpo":
        write_jsonl(Path("pairs.jsonl"), read_helpful(data)["pairs"])
        return [f"model.path={model}", "data.path=pairs.jsonl"]
    if algorithm == "grpo":
        write_jsonl(Path("prompts.jsonl"), write_problems(data)["prompts"])
        return [f"model.path={model}", "data.path=prompts.jsonl"]
    for name, rows in split_task(TASKS["polite"], data, seed=0).items():
        write_jsonl(Path(f"{name}.jsonl"), rows)
    train("sft", "sft", f"model.path={model}", "data.path=demonstrations.jsonl")
    train("reward", "reward", "model.path=runs/sft", "data.path=pairs.jsonl")
    return ["model.path=runs/sft", "ppo.reward=runs/reward", "data.path=prompts.jsonl"]


def time_command(arguments: list[str]) -> dict[str, float]:
    """Return the seconds and the peak memory in bytes of one command."""
    command = [sys.executable, "-m", "fairlead", *arguments]
    with tempfile.TemporaryDirectory() as cache:
        variables = os.environ | {"XDG_CACHE_HOME": cache, "HF_HOME": HF_HOME}
        started = time.perf_counter()
        with subprocess.Popen(command, stdout=sys.stderr, env=variables) as process:
            _, status, usage = os.wait4(process.pid, 0)
        seconds = time.perf_counter() - started
    if status:
        raise SystemExit(f"fairlead {' '.join(arguments)} failed")
    return {"seconds": seconds, "peak": usage.ru_maxrss * 1024}


def read_lengths(run: Path) -> list[float]:
    """Return the mean length of the responses in each step. An offline run has none."""
    rows = RunDirectory(run).read_jsonl("metrics.jsonl")
    return [row["rollout/length"] for row in rows if "rollout/length" in row]


def measure_case(algorithm: str, model: str, data: Path, steps: int | None, peer_seconds: float) -> dict[str, Any]:
    settings = prepare_inputs(algorithm, model, data)
    if steps is not None:
        settings.append(f"train.steps={steps}")
    shutil.rmtree(Path("runs", algorithm), ignore_errors=True)
    ours = time_command(["train", algorithm, *settings])
    print(f"Fairlead took {ours['seconds']:.0f} s and {ours['peak'] / 1e9:.2f} GB. TRL is next.", flush=True)
    summary = read_summary(algorithm)
    rounds = repeat_with_trl(Path("runs", algorithm), max_seconds=peer_seconds)
    return {
        "case": algorithm,
        "model": Path(model).name,
        "commit": results_file.read_commit(),
        "processor": onednn.cpu_name(),
        "threads": torch.get_num_threads(),
        "steps": summary["steps"],
        "has_default_length": steps is None,
        "shares": {name: value["mean"] for name, value in summary["metrics"].items() if "/share_" in name},
        "lengths": read_lengths(Path("runs", algorithm)),
        "fairlead": ours,
        "trl": {"rounds": rounds},
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--cases", nargs="+", choices=CASES, default=CASES)
    parser.add_argument("--model", default=CHAT, help="a Hub ID or an absolute path")
    parser.add_argument("--steps", type=int, help="shorten both sides, which favours TRL: the checks take as long")
    parser.add_argument(
        "--peer-minutes", type=float, default=math.inf, help="stop TRL after this time, and extrapolate its other steps"
    )
    parser.add_argument("--work", type=Path, default=Path("runs/bench-commands"))
    parser.add_argument("--out", type=Path, default=results_file.BENCHMARKS / "results" / "commands.json")
    arguments = parser.parse_args()
    if not os.environ.get("FAIRLEAD_DATA"):
        parser.error("set FAIRLEAD_DATA to a folder with the data that benchmarks/README.md lists")
    data = Path(os.environ["FAIRLEAD_DATA"]).resolve()
    for algorithm in arguments.cases:
        folder = arguments.work / Path(arguments.model).name / algorithm
        folder.mkdir(parents=True, exist_ok=True)
        with chdir(folder):
            case = measure_case(algorithm, arguments.model, data, arguments.steps, 60 * arguments.peer_minutes)
        cases = results_file.merge_cases(arguments.out, [case], ("case", "model"))
        results_file.write(arguments.out, "make bench NAME=commands", cases, ("torch", "transformers", "peft"))
        print(format_commands({"cases": cases}))


if __name__ == "__main__":
    main()

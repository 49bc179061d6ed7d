"""Times whole default commands from start to exit, and TRL on the same training rows and steps.

    FAIRLEAD_DATA=FOLDER make bench NAME=commands ARGS="--cases dpo"

Fairlead starts with empty caches. The peers only train, in their fastest set-up on this machine, which `fastest`
finds. Unsloth also trains the cases of SFT. Every side runs to its end, which takes TRL hours for the large files and
the online cases, unless `--steps` shortens them. The models that PPO starts from are kept in the working folder, and
the results file keeps the cases that were not run.
"""

from __future__ import annotations

import argparse
import json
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
from benchmarks.speed.command_rows import READERS
from benchmarks.speed.fastest import list_features
from benchmarks.speed.protocol import ROOT
from benchmarks.speed.repeat import repeat_at_best
from benchmarks.speed.table import format_commands
from huggingface_hub.constants import HF_HOME

from fairlead.data.sources.write import write_jsonl
from fairlead.ops import onednn

CASES = ("sft", "dpo", "grpo-rounds", "grpo", "grpo-openings", *(f"{name}-large" for name in READERS), "ppo")
LARGE_SCALE = 10
OPENINGS = ("grpo.reward=benchmarks.common.rewards:long_words", "grpo.max_new_tokens=24")
REWARDS = {"grpo-rounds": "variety", "grpo-openings": "long_words"}
"""The functions in `benchmarks.common.rewards` that TRL gets."""
TWO_ROUNDS = (
    "train.steps=2 train.batch_size=8 grpo.rollout_size=8 grpo.num_samples=4 grpo.max_new_tokens=96 "
    "grpo.reward=benchmarks.common.rewards:variety model.adapter.rank=16 model.adapter.alpha=32 "
    "data.eval_fraction=0 train.num_samples=0"
)


def prepare_inputs(case: str, model: str, data: Path) -> list[str]:
    """Write a command's data, train the models that it starts from, and return its settings."""
    if case == "grpo-rounds":
        rows = json.loads((data / "alpaca" / "alpaca_data_first_145.json").read_bytes())
        write_jsonl(Path("prompts.jsonl"), [{"prompt": row["instruction"]} for row in rows if not row["input"]][:16])
        return [f"model.path={model}", "data.path=prompts.jsonl", *TWO_ROUNDS.split()]
    task = case.removesuffix("-large")
    if task in READERS:
        write_jsonl(Path("rows.jsonl"), READERS[task](data, 1 if task == case else LARGE_SCALE))
        return [f"model.path={model}", "data.path=rows.jsonl", *(OPENINGS if task == "grpo-openings" else ())]
    for name, rows in split_task(TASKS["polite"], data, seed=0).items():
        write_jsonl(Path(f"{name}.jsonl"), rows)
    train("sft", "sft", f"model.path={model}", "data.path=demonstrations.jsonl")
    train("reward", "reward", "model.path=runs/sft", "data.path=pairs.jsonl")
    return ["model.path=runs/sft", "ppo.reward=runs/reward", "data.path=prompts.jsonl"]


def time_command(arguments: list[str], cache: str) -> dict[str, float]:
    """Return the seconds and the peak memory in bytes of one command."""
    command = [sys.executable, "-m", "fairlead", *arguments]
    paths = os.pathsep.join([str(ROOT / "src"), str(ROOT)])
    variables = os.environ | {"XDG_CACHE_HOME": cache, "HF_HOME": HF_HOME, "PYTHONPATH": paths}
    started = time.perf_counter()
    with subprocess.Popen(command, stdout=sys.stderr, env=variables) as process:
        _, status, usage = os.wait4(process.pid, 0)
    seconds = time.perf_counter() - started
    if status:
        raise SystemExit(f"fairlead {' '.join(arguments)} failed")
    return {"seconds": seconds, "peak": usage.ru_maxrss * 1024}


def measure_case(name: str, model: str, data: Path, steps: int | None) -> dict[str, Any]:
    algorithm = name.partition("-")[0]
    run = Path("runs", algorithm)
    settings = prepare_inputs(name, model, data)
    if steps is not None:
        settings.append(f"train.steps={steps}")

    shutil.rmtree(run, ignore_errors=True)
    with tempfile.TemporaryDirectory() as cache:
        figures = time_command(["train", algorithm, *settings], cache)
    summary = read_summary(algorithm)
    shares = {metric: value["mean"] for metric, value in summary["metrics"].items() if "/share_" in metric}
    sides: dict[str, dict[str, Any]] = {}
    sides["fairlead"] = {**figures, "shares": shares, "verdict": summary["verdict"]["result"]}
    print("fairlead", sides["fairlead"], flush=True)

    options = {"reward": REWARDS[task]} if (task := name.removesuffix("-large")) in REWARDS else {}
    for peer in ("trl", "unsloth") if algorithm == "sft" else ("trl",):
        setup, rounds = repeat_at_best(run, peer, **options)
        sides[peer] = {"seconds": sum(each["seconds"] for each in rounds), "peak": rounds[-1]["peak"], "setup": setup}
        print(peer, sides[peer], flush=True)

    return {
        "case": name,
        "model": Path(model).name,
        "commit": results_file.read_commit(),
        "processor": onednn.cpu_name(),
        "features": list_features(),
        "threads": torch.get_num_threads(),
        "steps": summary["steps"],
        "has_default_length": steps is None,
        "sides": sides,
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--cases", nargs="+", choices=CASES, default=CASES[:3])
    parser.add_argument("--model", default=CHAT, help="a Hub ID or an absolute path")
    parser.add_argument("--steps", type=int, help="shorten both sides, which favours TRL: the checks take as long")
    parser.add_argument("--work", type=Path, default=Path("runs/bench-commands"))
    parser.add_argument("--out", type=Path, default=results_file.BENCHMARKS / "results" / "commands.json")
    arguments = parser.parse_args()
    if not os.environ.get("FAIRLEAD_DATA"):
        parser.error("set FAIRLEAD_DATA to a folder with the data that benchmarks/README.md lists")
    data = Path(os.environ["FAIRLEAD_DATA"]).resolve()
    for name in arguments.cases:
        folder = arguments.work / Path(arguments.model).name / name
        folder.mkdir(parents=True, exist_ok=True)
        with chdir(folder):
            case = measure_case(name, arguments.model, data, arguments.steps)
        cases = results_file.merge_cases(arguments.out, [case], ("case", "model"))
        results_file.write(arguments.out, "make bench NAME=commands", cases, ("torch", "transformers", "peft"))
        print(format_commands({"cases": cases}))


if __name__ == "__main__":
    main()

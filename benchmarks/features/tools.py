"""Teaches a pretrained model to look a number up with a tool, and compares the episodes per second with TRL's.

    make bench NAME=tools

In 3 of 8 SFT conversations the assistant calls the tool, and in the others it guesses. GRPO then runs with its
default settings, apart from the length of an episode. For the speed, both sides train all weights of the merged SFT
model on rounds of the same size, on one thread. The same command resumes, and `--no-speed` stops before the part that
needs an idle machine.
"""

from __future__ import annotations

import argparse
import json
import os
import random
import subprocess
from contextlib import chdir
from pathlib import Path
from statistics import fmean
from typing import Any

from benchmarks.common import results_file
from benchmarks.common.inputs import read_jsonl
from benchmarks.features.warehouse import Warehouse, is_correct
from benchmarks.quality.judge import load_merged
from benchmarks.quality.run import ROOT, read_summary
from transformers import AutoTokenizer
from transformers.utils import get_json_schema

import fairlead

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
TIMED = {"prompts": 2, "group": 8, "max_new_tokens": 64, "rounds": 2, "learning_rate": 1e-6}


def write_conversations() -> list[dict[str, Any]]:
    random.seed(0)
    rows = []
    for index in range(64):
        warehouse = Warehouse()
        turns, number = [{"role": "user", "content": warehouse.reset()}], random.randint(10, 99)
        if index % 8 < 3:
            number = warehouse.count(warehouse.item)
            call = {"type": "function", "function": {"name": "count", "arguments": {"item": warehouse.item}}}
            turns += [
                {"role": "assistant", "content": "", "tool_calls": [call]},
                {"role": "tool", "content": str(number)},
            ]
        turns.append({"role": "assistant", "content": f"There are {number}."})
        rows.append({"messages": turns, "tools": [get_json_schema(warehouse.count)]})
    return rows


def train(name: str, algorithm: str, settings: dict[str, Any], **objects: Any) -> list[dict[str, Any]]:
    """Train unless the run has finished, and return its metrics."""
    if read_summary(name).get("status") != "finished":
        fairlead.train(algorithm, settings | {"run.name": name, "threads": 1}, **objects)
    return read_jsonl(Path("runs", name, "metrics.jsonl"))


def train_start() -> None:
    short_sft = {"data.template": "chatml", "data.eval_fraction": 0, "train.epochs": 2}
    train("sft", "sft", short_sft, model=MODEL, data=write_conversations())


def measure_learning() -> dict[str, Any]:
    train_start()
    metrics = train(
        "grpo",
        "grpo",
        {"grpo.max_new_tokens": TIMED["max_new_tokens"]},
        model="runs/sft",
        environment_factory=Warehouse,
        reward=is_correct,
    )
    before, *_, after = (row["eval/score"] for row in metrics if "eval/score" in row)
    summary, problems = read_summary("grpo"), len(read_jsonl(Path("runs/grpo/heldout.jsonl"))[0]["values"])
    run = {"steps": summary["steps"], "verdict": summary["verdict"]["result"]}
    return {"before": before, "after": after, "problems": problems, **run}


def measure_speed() -> dict[str, Any]:
    merged, episodes = Path("merged").resolve(), TIMED["rounds"] * TIMED["prompts"] * TIMED["group"]
    load_merged("runs/sft/model").save_pretrained(merged)
    AutoTokenizer.from_pretrained("runs/sft/model").save_pretrained(merged)
    settings = {
        "grpo": {
            "rollout_size": TIMED["prompts"],
            "num_samples": TIMED["group"],
            "max_new_tokens": TIMED["max_new_tokens"],
        },
        "train": {"steps": TIMED["rounds"], "batch_size": TIMED["prompts"], "num_samples": 0},
        "optim.learning_rate": TIMED["learning_rate"],
        "data.eval_fraction": 0,
    }
    metrics = train("timed", "grpo", settings, model=merged, environment_factory=Warehouse, reward=is_correct)
    job = json.dumps(TIMED | {"model": str(merged), "out": str(Path("trl").resolve())})
    command = [results_file.BENCHMARKS / "peers" / ".venv" / "bin" / "python", "-m", "benchmarks.peers.tools", job]
    environment = os.environ | {"OMP_NUM_THREADS": "1"}
    output = subprocess.run(command, check=True, cwd=ROOT, env=environment, stdout=subprocess.PIPE, text=True).stdout
    peer = json.loads(output.splitlines()[-1])
    ours = {"seconds": metrics[-1]["seconds"], "success": fmean(row["objective/scores"] for row in metrics)}
    return {"episodes": episodes, **TIMED, "fairlead": ours, "trl": peer}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--work", type=Path, default=Path("runs/bench-tools"))
    parser.add_argument("--no-speed", action="store_true")
    arguments = parser.parse_args()
    arguments.work.mkdir(parents=True, exist_ok=True)
    with chdir(arguments.work):
        print(learning := measure_learning())
        if not arguments.no_speed:
            print(speed := measure_speed())
            out = results_file.BENCHMARKS / "results" / "tools.json"
            results_file.write(out, "make bench NAME=tools", [learning], ("torch", "transformers"), speed=speed)


if __name__ == "__main__":
    main()

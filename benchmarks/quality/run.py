"""Trains each task with the defaults and with TRL's DPO, and judges the responses.

    FAIRLEAD_DATA=FOLDER python -m benchmarks.quality [--tasks science] [--arms dpo trl]

Each run uses one thread. The same command resumes, also within a run. The figures so far are printed at the end,
and are written to the results file.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
from concurrent.futures import ProcessPoolExecutor
from contextlib import chdir
from multiprocessing import get_context
from pathlib import Path
from typing import Any

from benchmarks.common import results_file
from benchmarks.common.inputs import read_jsonl
from benchmarks.quality.scoring import summarise
from benchmarks.quality.tasks import TASKS, Task, split_task

from fairlead.data.sources.write import write_jsonl

ROOT = results_file.BENCHMARKS.parent
MEASURED_TASKS = {name: task for name, task in TASKS.items() if task.algorithms}
TRL_RATES = ("3e-5", "1e-4", "3e-4")
"""TRL's rate is tuned on the cheapest task, because one of its runs takes up to 30 minutes."""


def list_arms(task: Task, seed: int) -> list[str]:
    """Return the runs of a task and seed. `trl` uses the best of `TRL_RATES` on the task that has several seeds.

    Further seeds repeat only the task's first algorithm.
    """
    if seed:
        return [task.algorithms[0]]
    if task.seeds > 1:
        return [*task.algorithms, *(f"trl-{rate}" for rate in TRL_RATES)]
    return [*task.algorithms, "trl"]


def find_trl_rate(arm: str) -> float | None:
    """Return the learning rate of a TRL arm, or None while the runs that tune it are unfinished."""
    if arm != "trl":
        return float(arm.removeprefix("trl-"))
    cheapest = next(name for name, task in TASKS.items() if task.seeds > 1)
    results = {rate: Path("..", f"{cheapest}-0", f"trl-{rate}.result") for rate in TRL_RATES}
    if not all(path.is_file() for path in results.values()):
        return None
    return float(max(results, key=lambda rate: read_jsonl(results[rate])[0]["good"]))


def call_fairlead(*arguments: str) -> None:
    environment = os.environ | {"PYTHONPATH": str(ROOT / "src")}
    subprocess.run([sys.executable, "-m", "fairlead", *arguments], check=True, env=environment, stdout=sys.stderr)


def read_summary(run: str) -> dict[str, Any]:
    path = Path("runs", run, "summary.json")
    return json.loads(path.read_text("utf-8")) if path.is_file() else {}


def train(name: str, algorithm: str, *settings: str) -> None:
    if read_summary(name).get("status") != "finished":
        call_fairlead("train", algorithm, f"run.name={name}", *settings)


def train_trl(name: str, task: Task) -> None:
    """TRL starts from the merged SFT model, with an adapter of the same size and as many pairs as Fairlead's DPO."""
    from benchmarks.quality.judge import load_merged
    from transformers import AutoTokenizer

    if Path("runs", name, "model").is_dir():
        return
    start, adapter = Path("merged").resolve(), json.loads(Path("runs/sft/model/adapter_config.json").read_bytes())
    load_merged("runs/sft/model").save_pretrained(start)
    AutoTokenizer.from_pretrained("runs/sft/model").save_pretrained(start)
    roles = {"prompt": "user", "chosen": "assistant", "rejected": "assistant"}
    rows = [
        {key: [{"role": roles[key], "content": row[key]}] for key in roles} for row in read_jsonl(Path("pairs.jsonl"))
    ]
    write_jsonl(Path("conversations.jsonl"), rows)
    job = {
        "model": str(start),
        "rows": str(Path("conversations.jsonl").resolve()),
        "out": str(Path("runs", name).resolve()),
        "examples": task.pairs * (1 if task.pairs >= 1000 else 2),
        "adapter": {"rank": adapter["r"], "alpha": adapter["lora_alpha"], "dropout": 0.0},
        "learning_rate": find_trl_rate(name),
    }
    python = results_file.BENCHMARKS / "peers" / ".venv" / "bin" / "python"
    subprocess.run([python, "-m", "benchmarks.peers.dpo", json.dumps(job)], check=True, cwd=ROOT)


def judge_run(task: str, run: str) -> list[dict[str, Any]]:
    """Return the judged responses of a run's model. They are kept in a file, for reading."""
    from benchmarks.quality.judge import judge_model

    path = Path("judged", f"{run.replace('/', '-')}.jsonl")
    if not path.is_file():
        path.parent.mkdir(exist_ok=True)
        write_jsonl(path, judge_model(task, Path("runs", run, "model"), read_jsonl(Path("tests.jsonl"))))
    return read_jsonl(path)


def describe_run(task: str, run: str) -> dict[str, Any]:
    verdict = read_summary(run).get("verdict", {}).get("result")
    return {"verdict": verdict, **summarise(judge_run(task, "sft"), judge_run(task, run))}


def run_arm(name: str, arm: str, seed: int) -> dict[str, Any]:
    task = TASKS[name]
    if arm.startswith("trl"):
        train_trl(arm, task)
        return describe_run(name, arm)
    common = ["model.path=runs/sft", f"seed={seed}", f"data.cache={Path('cache').resolve()}"]
    settings = ["data.path=pairs.jsonl"]
    if arm != "dpo":
        train("reward", "reward", *common, *settings)
        settings = ["data.path=prompts.jsonl", f"{arm}.reward=runs/reward"]
    train(arm, arm, *common, *settings)
    return describe_run(name, arm)


def run_task(name: str, seed: int, arms: list[str], work: Path, data: Path) -> None:
    """Run the missing ``arms`` of one task and seed. All of them start from the same SFT and reward models."""
    task, home = TASKS[name], work / f"{name}-{seed}"
    home.mkdir(exist_ok=True)
    with chdir(home):
        if not Path("prompts.jsonl").is_file():
            for part, rows in split_task(task, data, seed).items():
                write_jsonl(Path(f"{part}.jsonl"), rows)
        train("sft", "sft", f"model.path={task.model}", "data.path=demonstrations.jsonl", f"seed={seed}")
        write_jsonl(Path("sft.result"), [describe_run(name, "sft")])
        for arm in (arm for arm in arms if not Path(f"{arm}.result").is_file()):
            if arm == "trl" and find_trl_rate(arm) is None:
                print(f"{name}: TRL's rate is not tuned yet; run the command again afterwards", file=sys.stderr)
                continue
            write_jsonl(Path(f"{arm}.result"), [run_arm(name, arm, seed)])


def collect_results(work: Path) -> tuple[list[dict[str, Any]], bool]:
    """Return one case per finished run, and whether every run has finished."""
    planned = [
        (name, seed, arm)
        for name, task in MEASURED_TASKS.items()
        for seed in range(task.seeds)
        for arm in ("sft", *list_arms(task, seed))
    ]
    cases = [
        {"task": name, "is_tuned": TASKS[name].is_tuned, "seed": seed, "arm": arm, **read_jsonl(path)[0]}
        for name, seed, arm in planned
        if (path := work / f"{name}-{seed}" / f"{arm}.result").is_file()
    ]
    return cases, len(cases) == len(planned)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--tasks", nargs="+", choices=MEASURED_TASKS, default=list(MEASURED_TASKS))
    parser.add_argument("--arms", nargs="+", help="an algorithm, trl, or trl-RATE")
    parser.add_argument("--seeds", nargs="+", type=int, help="by default, all seeds of each task")
    parser.add_argument("--jobs", type=int, default=2, help="runs at a time")
    parser.add_argument("--work", type=Path, default=Path("runs/bench-quality"))
    arguments = parser.parse_args()
    if not os.environ.get("FAIRLEAD_DATA"):
        parser.error("set FAIRLEAD_DATA to a folder with the data that benchmarks/README.md lists")
    os.environ["OMP_NUM_THREADS"] = "1"
    work, data = arguments.work.resolve(), Path(os.environ["FAIRLEAD_DATA"]).resolve()
    work.mkdir(parents=True, exist_ok=True)
    with ProcessPoolExecutor(arguments.jobs, get_context("spawn")) as pool:
        futures = []
        for name in arguments.tasks:
            for seed in (seed for seed in range(TASKS[name].seeds) if seed in (arguments.seeds or [seed])):
                arms = [arm for arm in list_arms(TASKS[name], seed) if arm in (arguments.arms or [arm])]
                futures.append(pool.submit(run_task, name, seed, arms, work, data))
        for future in futures:
            future.result()
    cases, is_complete = collect_results(work)
    for case in cases:
        figures = ", ".join(f"{name} {case[name]:.2f}" for name in ("good", "relevant", "sound", "most_common"))
        print(f"{case['task']} {case['seed']} {case['arm']}: {figures}; {case['truth']}; verdict: {case['verdict']}")
    out, packages = results_file.BENCHMARKS / "results" / "quality.json", ("torch", "transformers", "peft")
    results_file.write(out, "make bench NAME=quality", cases, packages, is_complete=is_complete)

"""Compares the CPU time of a default GRPO run with the time that TRL needs for the same held-out result.

    FAIRLEAD_DATA=FOLDER make bench NAME=time-to-result [ARGS="--tasks digits"]

Fairlead runs until it ends by itself, with its held-out evaluation and response check. TRL runs until its held-out
score is within `TOLERANCE` of Fairlead's, and the checks of that score are not part of its time. Each run uses one
thread. The same command resumes, because finished runs are kept in --work.
"""

from __future__ import annotations

import argparse
import math
import os
import random
import sys
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from contextlib import closing
from functools import partial
from multiprocessing import get_context
from pathlib import Path
from statistics import fmean
from typing import Any

from benchmarks.common import results_file
from benchmarks.common.inputs import read_jsonl
from benchmarks.speed.imdb import GPT2, NEW_TOKENS, Row, draw_prompts, judge_policy
from benchmarks.speed.protocol import Worker
from benchmarks.speed.run import TRL

from fairlead.data.sources.write import write_jsonl

TASKS, SEEDS = ("sentiment", "digits", "long_words"), range(1)
NUM_PROMPTS, NUM_TESTS = 160, 128
TRL_RATES = (1e-4, 3e-4)
TOLERANCE, WINDOW, MAX_ROUNDS = 0.05, 3, 40
"""TRL is judged after every second round, once the training score of the last three is near the target."""
Run = dict[str, Any]


def judge(task: str, folder: Path | None, tests: list[Row]) -> Run:
    result = judge_policy(folder, tests, task)
    figures = {"score": fmean(result["scores"]), "kl": result["kl"], "distinct_2": result["distinct_2"]}
    return figures | {"examples": result["texts"][:3]}


def run_fairlead(job: dict[str, Any], tests: list[Row]) -> Run:
    settings = {"grpo.max_new_tokens": NEW_TOKENS, "seed": job["seed"]}
    with closing(Worker(sys.executable, "fairlead_side", job | {"settings": settings})) as worker:
        while not worker.is_finished:
            worker.run_round()
        figures = {name: worker.rounds[-1][name] for name in ("cpu_seconds", "shares", "verdict")}
        return (
            figures | {"rounds": len(worker.rounds) - 1} | judge(job["reward"], worker.folder / "runs/run/model", tests)
        )


def run_trl(job: dict[str, Any], tests: list[Row], rate: float, target: float) -> Run:
    rows = random.Random(job["seed"]).sample(job["rows"], len(job["rows"]))
    job = job | {"rows": rows, "adapter": None, "learning_rate": rate, "rounds": MAX_ROUNDS}
    scores, seconds, figures = list[float](), 0.0, {"score": -math.inf}
    with closing(Worker(TRL, "trl_side", job)) as worker:
        while figures["score"] < target and len(scores) < MAX_ROUNDS:
            before = worker.rounds[-1]["cpu_seconds"] if worker.rounds else 0.0
            latest = worker.run_round()
            seconds += latest["cpu_seconds"] - before
            scores.append(round(latest["score"], 3))
            is_near = fmean(scores[-WINDOW:]) >= target - 2 * TOLERANCE and len(scores) % 2 == 0
            if is_near or len(scores) == MAX_ROUNDS:
                worker.run_round("save")
                figures = judge(job["reward"], worker.folder / "model", tests)
    is_reached = figures["score"] >= target
    return figures | {
        "rate": rate,
        "is_reached": is_reached,
        "cpu_seconds": seconds,
        "rounds": len(scores),
        "scores": scores,
    }


def run_once(path: Path, run: Callable[[], Run]) -> Run:
    if not path.is_file():
        write_jsonl(path, [result := run()])
        print(path.stem, result, file=sys.stderr, flush=True)
    return read_jsonl(path)[0]


def measure_task(task: str, rows: list[Row], tests: list[Row], work: Path) -> dict[str, Any]:
    seeds: list[dict[str, Run]] = []
    for seed in SEEDS:
        job = {"algorithm": "grpo", "model": GPT2, "rows": rows, "reward": task, "seed": seed}
        job |= {"prompts": 4, "samples": 8, "steps_per_round": 1, "max_new_tokens": NEW_TOKENS}
        runs = {"fairlead": run_once(work / f"{task}-{seed}-fairlead.json", partial(run_fairlead, job, tests))}
        for rate in TRL_RATES:
            run = partial(run_trl, job, tests, rate, runs["fairlead"]["score"] - TOLERANCE)
            runs[f"trl-{rate:g}"] = run_once(work / f"{task}-{seed}-trl-{rate:g}.json", run)
        seeds.append(runs)
    start = run_once(work / f"{task}-start.json", partial(judge, task, None, tests))
    return {"task": task, "start": start, "seeds": seeds}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--tasks", nargs="+", choices=TASKS, default=list(TASKS))
    parser.add_argument("--jobs", type=int, default=2, help="tasks at a time")
    parser.add_argument("--work", type=Path, default=Path("runs/bench-time-to-result"))
    arguments = parser.parse_args()
    if not os.environ.get("FAIRLEAD_DATA"):
        parser.error("set FAIRLEAD_DATA to a folder with imdb/aclImdb_v1.tar.gz")
    os.environ["OMP_NUM_THREADS"] = "1"
    work = arguments.work.resolve()
    work.mkdir(parents=True, exist_ok=True)
    rows, tests = draw_prompts(NUM_PROMPTS, Path(os.environ["FAIRLEAD_DATA"]), work)
    with ProcessPoolExecutor(arguments.jobs, get_context("spawn")) as pool:
        cases = list(pool.map(partial(measure_task, rows=rows, tests=tests[:NUM_TESTS], work=work), arguments.tasks))
    if set(arguments.tasks) == set(TASKS):
        out = results_file.BENCHMARKS / "results" / "time-to-result.json"
        results_file.write(out, "make bench NAME=time-to-result", cases, ("torch", "transformers", "peft"))


if __name__ == "__main__":
    main()

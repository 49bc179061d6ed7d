"""Trains every row with the defaults, with three fixed learning rates and with TRL's defaults.

    FAIRLEAD_DATA=FOLDER python -m benchmarks.defaults [--cases dpo ppo] [--arms default 1e-4]

Each run uses one thread. The same command resumes: finished runs are kept in --work. The results file is written when
all of Fairlead's runs exist.
"""

from __future__ import annotations

import argparse
import json
import math
import os
import shutil
import subprocess
from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context
from pathlib import Path
from typing import Any

import numpy as np
from benchmarks.common import results_file
from benchmarks.defaults.tasks import CASES, UNTUNED_TASK, Case, build_data, read_jsonl

from fairlead.config.automatic import chosen_values
from fairlead.data.sources.write import write_jsonl
from fairlead.run.automatic import preview_settings
from fairlead.run.resolve import resolve

PEERS = results_file.BENCHMARKS / "peers"
MAX_KL, MIN_DIVERSITY = 12.0, 0.85
"""A policy has collapsed above this KL, or below this share of the initial distinct-2."""


def list_arms(case: Case) -> list[str]:
    return ["start", "default", *case.rates, *([] if case.algorithm == "raft" else ["trl"])]


def build_settings(case: Case, home: Path) -> dict[str, Any]:
    """Return the paths, the form of the weights and the task. No hyperparameter is set."""
    settings: dict[str, Any] = {"model.path": case.model, "data.path": str(home / "train.jsonl")}
    settings |= {"run.directory": str(home), "train.num_samples": 0, "tracking.console": False}
    if not case.uses_lora:
        settings["model.adapter"] = None
    if case.is_online:
        settings[f"{case.algorithm}.reward"] = f"benchmarks.defaults.rewards:{case.task}"
        settings[f"{case.algorithm}.max_new_tokens"] = case.max_new_tokens
    return settings


def train_fairlead(case: Case, arm: str, home: Path) -> None:
    import fairlead

    settings = build_settings(case, home) | {"run.name": arm}
    if arm != "default":
        settings["optim.learning_rate"] = float(arm)
    fairlead.train(case.algorithm, settings)
    shutil.rmtree(home / arm / "checkpoints")


def train_trl(case: Case, home: Path) -> None:
    """TRL gets the same adapter, and trains on as many rows or sampled responses as Fairlead."""
    recipe = preview_settings(resolve(case.algorithm, build_settings(case, home))).recipe
    examples = recipe.train.steps * recipe.train.batch_size if recipe.train.steps else case.num_rows
    job = {
        **vars(case),
        "rows": str(home / "train.jsonl"),
        "out": str(home / "trl"),
        "examples": examples * getattr(recipe.settings, "num_samples", 1),
        "adapter": recipe.model.adapter and recipe.model.adapter.model_dump(),
    }
    python = PEERS / (".venv-ppo" if case.algorithm == "ppo" else ".venv") / "bin" / "python"
    subprocess.run([python, "-m", "benchmarks.peers.defaults", json.dumps(job)], check=True, cwd=PEERS.parents[1])


def run_arm(case: Case, arm: str, home: Path) -> None:
    from benchmarks.defaults.judge import judge_policy, judge_reward_model

    folder = None if arm == "start" else home / arm / "model"
    if folder is not None and not folder.is_dir():
        train_trl(case, home) if arm == "trl" else train_fairlead(case, arm, home)
    rows = read_jsonl(home / "test.jsonl")
    if case.algorithm == "reward":
        result = judge_reward_model(case.model, folder, rows)
    else:
        measure_kl = folder is not None and case.algorithm != "sft"
        result = judge_policy(case.model, folder, rows, case.task, case.max_new_tokens, measure_kl)
    write_jsonl(home / f"{arm}.result", [result])
    print(case.algorithm, arm, summarise_arm(result), flush=True)


def summarise_arm(result: dict[str, Any]) -> dict[str, Any]:
    scores = result["scores"]
    figures = {"score": np.mean(scores), "margin": 1.96 * np.std(scores, ddof=1) / math.sqrt(len(scores))}
    figures |= {name: result[name] for name in ("kl", "distinct_2") if name in result}
    return {name: round(float(value), 4) for name, value in figures.items()}


def summarise_case(case: Case, home: Path) -> dict[str, Any]:
    paths = {arm: home / f"{arm}.result" for arm in list_arms(case)}
    arms = {arm: summarise_arm(read_jsonl(path)[0]) for arm, path in paths.items() if path.is_file()}
    start = arms["start"]
    for arm in arms.values():
        is_repetitive = arm.get("distinct_2", 1) < MIN_DIVERSITY * start.get("distinct_2", 1)
        arm["collapsed"] = is_repetitive or arm.get("kl", 0) > MAX_KL
    best = max(
        (rate for rate in case.rates if not arms[rate]["collapsed"]), key=lambda r: arms[r]["score"], default=None
    )
    share = best and (arms["default"]["score"] - start["score"]) / (arms[best]["score"] - start["score"])
    return {
        **vars(case),
        "is_untuned": case.task == UNTUNED_TASK,
        "chosen": chosen_values(resolve(home / "default" / "recipe.yaml").recipe),
        "arms": arms,
        "best_rate": best,
        "share_of_best_gain": share,
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--cases", nargs="+", choices=CASES, default=list(CASES))
    parser.add_argument("--arms", nargs="+", help="start, default, trl, or one of the fixed rates")
    parser.add_argument("--jobs", type=int, default=2, help="runs at a time")
    parser.add_argument("--work", type=Path, default=Path("runs/bench-defaults"))
    arguments = parser.parse_args()
    if not os.environ.get("FAIRLEAD_DATA"):
        parser.error("set FAIRLEAD_DATA to a folder with imdb/aclImdb_v1.tar.gz and rt-polarity/")
    os.environ["OMP_NUM_THREADS"] = "1"
    work = arguments.work.resolve()

    def list_missing(name: str) -> list[str]:
        return [arm for arm in list_arms(CASES[name]) if not (work / name / f"{arm}.result").is_file()]

    with ProcessPoolExecutor(arguments.jobs, get_context("spawn")) as pool:
        futures = []
        for name in arguments.cases:
            case, home = CASES[name], work / name
            if not (home / "test.jsonl").is_file():
                home.mkdir(parents=True, exist_ok=True)
                train, test = build_data(case, Path(os.environ["FAIRLEAD_DATA"]), work)
                write_jsonl(home / "train.jsonl", train)
                write_jsonl(home / "test.jsonl", test)
            arms = [arm for arm in list_missing(name) if arguments.arms is None or arm in arguments.arms]
            futures += [pool.submit(run_arm, case, arm, home) for arm in arms]
        for future in futures:
            future.result()
    if all(set(list_missing(name)) <= {"trl"} for name in CASES):
        cases = [summarise_case(case, work / name) for name, case in CASES.items()]
        out = results_file.BENCHMARKS / "results" / "defaults.json"
        results_file.write(out, "make bench NAME=defaults", cases, ("torch", "transformers", "peft"))

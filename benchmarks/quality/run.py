"""Runs the commands that several benchmarks share, and judges their models. Finished runs are not repeated."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

from benchmarks.common import results_file
from benchmarks.common.inputs import read_jsonl
from benchmarks.quality.scoring import summarise

from fairlead.data.sources.write import write_jsonl

ROOT = results_file.BENCHMARKS.parent


def call_fairlead(*arguments: str) -> None:
    environment = os.environ | {"PYTHONPATH": str(ROOT / "src")}
    subprocess.run([sys.executable, "-m", "fairlead", *arguments], check=True, env=environment, stdout=sys.stderr)


def read_summary(run: str) -> dict[str, Any]:
    path = Path("runs", run, "summary.json")
    return json.loads(path.read_text("utf-8")) if path.is_file() else {}


def train(name: str, algorithm: str, *settings: str) -> None:
    if read_summary(name).get("status") != "finished":
        call_fairlead("train", algorithm, f"run.name={name}", *settings)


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

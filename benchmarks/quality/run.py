"""Runs the commands that several benchmarks share, and judges their models. Finished runs are not repeated."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

from benchmarks.common import results_file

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

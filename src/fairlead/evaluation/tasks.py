"""Runs benchmarks with EleutherAI's lm-evaluation-harness in a subprocess.

The harness is taken from this environment, or else from the `lm_eval` command on the PATH.
"""

from __future__ import annotations

import importlib.util
import json
import math
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from fairlead.errors import ConfigError, RunError
from fairlead.results.diagnostics.statistics import (
    Estimate,
    compute_margin,
)

FRACTION_METRICS = ("acc", "exact_match", "f1", "pass")
"""Prefixes of the metrics whose values are between 0 and 1."""


def run_tasks(folder: Path, tasks: Sequence[str], *, device: str, limit: int | None = None) -> dict[str, Estimate]:
    """Return the metrics `tasks/TASK/METRIC` of a full model (not an adapter) saved in ``folder``.

    Args:
        tasks: task names of the harness, or custom YAML task files, which must all be in one folder.
        limit: the number of examples per task. None uses all of them.

    Raises:
        ConfigError: if the harness is not installed.
        RunError: if it fails. The message quotes its last line of output.
    """
    files = [Path(task) for task in tasks if task.endswith((".yaml", ".yml"))]
    if missing := [str(file) for file in files if not file.is_file()]:
        raise ConfigError(f"the task file {', '.join(missing)} does not exist", hint="check the path")
    names = [_read_task_name(Path(task)) if task.endswith((".yaml", ".yml")) else task for task in tasks]
    folders = dict.fromkeys(str(file.resolve().parent) for file in files)
    if len(folders) > 1:
        raise ConfigError(f"the task files are in several folders: {', '.join(folders)}", hint="put them in one folder")
    with tempfile.TemporaryDirectory(prefix="fairlead-tasks-") as out:
        command = [
            *find_harness(),
            "--model",
            "hf",
            "--model_args",
            f"pretrained={folder.resolve()}",
            "--device",
            device,
        ]
        command += ["--tasks", ",".join(names), "--output_path", out, "--batch_size", "8"]
        command += [argument for task_folder in folders for argument in ("--include_path", task_folder)]
        command += [] if limit is None else ["--limit", str(limit)]
        process = subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
        results_path = next(iter(Path(out).rglob("results*.json")), None)
        if process.returncode or results_path is None:
            lines = [line.strip() for line in process.stdout.splitlines() if line.strip()]
            raise RunError(
                f"lm_eval failed on {', '.join(names)}: {lines[-1] if lines else 'it printed nothing'}",
                hint="`lm_eval ls tasks` lists the available tasks",
            )
        return dict(_parse_results(json.loads(results_path.read_text("utf-8"))))


def find_harness() -> list[str]:
    """Return the command that starts the harness. Raises ConfigError if it is not installed."""
    if importlib.util.find_spec("lm_eval") is not None:
        return [sys.executable, "-m", "lm_eval"]
    if (executable := shutil.which("lm_eval")) is not None:
        return [executable]
    raise ConfigError(
        "--tasks needs lm-evaluation-harness, which is not installed",
        hint="uv tool install 'lm-eval[hf]', or pipx install 'lm-eval[hf]'; it can be in a separate environment",
    )


def _read_task_name(file: Path) -> str:
    """Return the task name in a task file.

    The file is not parsed as YAML because it may use the harness's custom tags.
    """
    lines = (line.partition(":") for line in file.read_text("utf-8-sig").splitlines())
    name = next((value.strip().strip("\"'") for key, _, value in lines if key in ("task", "group")), None)
    if not name:
        raise ConfigError(f"{file} does not name a task", hint="add a line `task: NAME`")
    return name


def _parse_results(results: dict[str, Any]) -> Iterator[tuple[str, Estimate]]:
    """Convert the harness's results, in which a metric is named `acc,none` and its standard error `acc_stderr,none`."""
    counts = results.get("n-samples") or {}
    for task, metrics in results["results"].items():
        for key, value in metrics.items():
            name, comma, filter_name = key.partition(",")
            if not comma or name.endswith("_stderr") or not isinstance(value, int | float):
                continue
            error = metrics.get(f"{name}_stderr,{filter_name}")
            count = int((counts.get(task) or {}).get("effective", 0))
            estimate = Estimate(float(value), n=count)
            if isinstance(error, int | float):
                margin = compute_margin(error, count if count > 1 else math.inf)
                estimate = Estimate(float(value), value - margin, value + margin, count)
            yield f"tasks/{task}/{name}", estimate.clip(0.0, 1.0) if name.startswith(FRACTION_METRICS) else estimate

"""Runs commands side by side, each in a folder of its own, with a log and a time limit."""

from __future__ import annotations

import contextlib
import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

from benchmarks.gpu.bench import Bench

ROOT = Path(__file__).resolve().parents[2]
FAIRLEAD = (sys.executable, "-m", "fairlead")
ENVIRONMENT = {"PYTHONUNBUFFERED": "1", "OMP_NUM_THREADS": "2", "COLUMNS": "160"}


@dataclass(frozen=True, slots=True)
class Job:
    name: str
    commands: Sequence[Sequence[str]]
    """They run one after the other, until one fails."""
    seconds: float = 300.0

    @property
    def file_name(self) -> str:
        return re.sub(r"\W+", "-", self.name)


@dataclass(frozen=True, slots=True)
class Outcome:
    folder: Path
    seconds: float
    failure: str | None
    """Why the job failed, or None if it did not."""


def run_job(bench: Bench, job: Job) -> Outcome:
    folder = bench.work / "jobs" / job.file_name
    folder.mkdir(parents=True, exist_ok=True)
    log = bench.logs / f"{job.file_name}.log"
    began = time.monotonic()

    failure = None
    for command in job.commands:
        seconds = min(job.seconds - (time.monotonic() - began), bench.seconds_left)
        if failure := _run_command(command, folder, log, seconds):
            break

    seconds = round(time.monotonic() - began, 1)
    say(f"{job.name}: {failure or 'finished'} ({seconds} s)")
    return Outcome(folder, seconds, failure)


def run_side_by_side(bench: Bench, jobs: Sequence[Job]) -> list[Outcome]:
    with ThreadPoolExecutor(bench.num_processes) as pool:
        return list(pool.map(lambda job: run_job(bench, job), jobs))


def _run_command(command: Sequence[str], folder: Path, log: Path, seconds: float) -> str | None:
    if seconds <= 0:
        return "no time was left"

    # Fairlead is imported from this checkout, whether or not it is installed.
    paths = [str(ROOT / "src"), str(ROOT), *filter(None, [os.environ.get("PYTHONPATH")])]
    environment = ENVIRONMENT | dict(os.environ) | {"PYTHONPATH": os.pathsep.join(paths)}
    with log.open("ab") as output:
        streams = {"stdin": subprocess.DEVNULL, "stdout": output, "stderr": subprocess.STDOUT}
        process = subprocess.Popen(command, cwd=folder, env=environment, start_new_session=True, **streams)
    try:
        status = process.wait(seconds)
    except subprocess.TimeoutExpired:
        return f"stopped after {seconds:.0f} s"
    finally:
        with contextlib.suppress(ProcessLookupError, PermissionError):
            os.killpg(process.pid, signal.SIGKILL)  # This includes the compiler's workers.
        process.wait()

    lines = log.read_text("utf-8", "replace").strip().splitlines() or ["it printed nothing"]
    return f"ended with status {status}: {lines[-1][:300]}" if status else None


def say(text: str) -> None:
    print(text, file=sys.stderr, flush=True)

"""Lets several worker processes take turns, one round at a time. Every side imports this, so it needs no package."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any

PREFIX = "round: "
ROOT = Path(__file__).resolve().parents[2]
Round = dict[str, Any]


def read_job() -> dict[str, Any]:
    return json.loads(sys.stdin.readline())


def end_round(**figures: Any) -> str:
    """Report a round or a step of a worker, wait for its next turn, and return the message that came with it."""
    peak = int(Path("/proc/self/status").read_text().partition("VmHWM:")[2].split()[0]) * 1024
    print(f"\n{PREFIX}{json.dumps({'cpu_seconds': time.process_time(), 'peak': peak, **figures})}", flush=True)
    if not (message := sys.stdin.readline()):
        os._exit(0)
    return message.strip()


class Worker:
    """Runs a module of this package in a temporary folder. Its first round includes the start of the process."""

    def __init__(self, python: str | Path, module: str, job: Mapping[str, Any]) -> None:
        self._command, self._job = [python, "-m", f"benchmarks.speed.{module}"], job
        self._folder = tempfile.TemporaryDirectory()
        self._process: subprocess.Popen[str] | None = None
        self.folder = Path(self._folder.name)
        self.rounds: list[Round] = []

    @property
    def is_finished(self) -> bool:
        return bool(self.rounds) and self.rounds[-1].get("is_last", False)

    def _start(self) -> subprocess.Popen[str]:
        paths = os.pathsep.join([str(ROOT / "src"), str(ROOT)])
        variables = os.environ | {"PYTHONPATH": paths, "TRANSFORMERS_VERBOSITY": "error"}
        with (self.folder / "log").open("w") as log:
            pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": log}
            return subprocess.Popen(self._command, **pipes, env=variables, cwd=self.folder, text=True)

    def run_round(self, message: str = "") -> Round:
        started = time.perf_counter()
        if self._process is None:
            self._process, message = self._start(), json.dumps(self._job)
        assert self._process.stdin is not None and self._process.stdout is not None
        print(message, file=self._process.stdin, flush=True)
        for line in self._process.stdout:
            if line.startswith(PREFIX):
                self.rounds.append({"seconds": time.perf_counter() - started, **json.loads(line.removeprefix(PREFIX))})
                return self.rounds[-1]
        raise SystemExit(f"{(self.folder / 'log').read_text()[-4000:]}\n{self._command} failed")

    def close(self) -> None:
        if self._process is not None:
            self._process.communicate()
        self._folder.cleanup()

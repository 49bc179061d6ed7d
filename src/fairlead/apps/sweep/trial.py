"""Run one trial in a subprocess, and read its metric or the reason for its failure."""

from __future__ import annotations

import json
import math
import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterable, Mapping
from statistics import fmean
from typing import Any

from fairlead.apps.sweep.plan import SweepPlan, acquire_lock
from fairlead.config.files import suggest
from fairlead.errors import ConfigError
from fairlead.results.tracking import RunDirectory
from fairlead.utils import system
from fairlead.utils.messages import WarningText

_MAX_MESSAGE_LENGTH = 300


class Trial:
    """The training process of one trial. The first call to ``poll`` starts it."""

    def __init__(self, plan: SweepPlan, number: int, parameters: Mapping[str, Any], threads: int) -> None:
        self.run = plan.run(number)
        self.log = self.run.path.with_suffix(".log")
        self.is_pruned = False
        self._plan = plan
        self._parameters = parameters
        self._threads = threads
        self._process: subprocess.Popen[bytes] | None = None
        self._start_time = time.monotonic()
        self._log_offset = self._metrics_size = 0

    @property
    def code(self) -> int:
        """The exit code of the process, or 0 if no process had to be started."""
        return (self._process and self._process.returncode) or 0

    @property
    def seconds(self) -> float:
        """The training time, or the time since this object was created if the run has no summary."""
        summary = self.run.read_json("summary.json") if self.run.summary.is_file() else {}
        return round(summary.get("seconds", time.monotonic() - self._start_time), 3)

    def poll(self) -> bool:
        """Start the process if necessary, and return whether the trial has ended.

        If a killed sweep left this run training, wait for that process and then resume the run. A finished run is
        not started again.
        """
        if self._process is None:
            if self.is_pruned or _is_finished(self.run):
                return True
            if _is_running(self.run):
                return False
            self._process = self._start()
        return self._process.poll() is not None

    def stop(self) -> None:
        """Ask the process to save and stop after the current step. A second call stops it immediately."""
        if self._process is not None:
            system.ask_to_stop(self._process)

    def wait(self) -> None:
        if self._process is not None:
            self._process.wait()

    def readings(self) -> list[tuple[int, float | None]]:
        """Return the (step, value) pairs of the metric so far. Non-finite values are None."""
        name = self._plan.space.metric
        rows = self.run.read_jsonl("metrics.jsonl")
        return [(row["step"], row[name]) for row in rows if name in row]

    def news(self) -> list[tuple[int, float]]:
        """Return all finite readings for the pruner, or an empty list if nothing was logged since the last call."""
        size = self.run.metrics.stat().st_size if self.run.metrics.is_file() else 0
        if self._plan.space.pruner == "none" or size == self._metrics_size:
            return []
        self._metrics_size = size
        return [(step, value) for step, value in self.readings() if value is not None]

    def is_doubtful(self, say: Callable[[str], None]) -> bool:
        """Return whether it is too early to check that the run logs the metric.

        Warns if the first step was logged without the metric, so that a misspelt name does not waste a long run.
        """
        rows = self.run.read_jsonl("metrics.jsonl") if self.run.metrics.is_file() else []
        if not any(row["step"] for row in rows):
            return True
        if not self.readings():
            metric = self._plan.space.metric
            suggestion = self._suggest_metric(rows)
            say(WarningText(f"warning: {self.run.metrics} has no metric {metric!r} yet; {suggestion}"))
        return False

    def value(self) -> float | None:
        """Return the aggregated metric, or None if it is not finite. Raises ConfigError if it was never logged."""
        space = self._plan.space
        values = [value for _, value in self.readings()]
        if not values:
            suggestion = self._suggest_metric(self.run.read_jsonl("metrics.jsonl"))
            raise ConfigError(
                f"{self.run.metrics} has no metric {space.metric!r}",
                hint=f"{suggestion}; use a different --out when you change the metric",
            )
        if space.aggregate == "best":
            pick = max if space.direction == "maximize" else min
            return pick((value for value in values if value is not None), default=None)
        tail = values[-1:] if space.aggregate == "last" else values[-math.ceil(len(values) / 4) :]
        return None if None in tail else fmean(value for value in tail if value is not None)

    def _suggest_metric(self, rows: Iterable[Mapping[str, Any]]) -> str:
        names = {name: None for row in rows for name in row if name not in ("step", "seconds", "tokens")}
        return suggest(self._plan.space.metric, names)

    def alarms(self) -> str:
        """Return a message that lists the alarms of a finished run, or an empty string if there were none."""
        names = dict.fromkeys(str(row["alarm"]) for row in self.run.read_jsonl("alarms.jsonl"))
        return f"alarm: {', '.join(names)}" if names else ""

    def last_words(self) -> str:
        """Return the reason why the process failed."""
        if self.code < 0:
            name = signal.Signals(-self.code).name
            return "killed by SIGKILL, probably out of memory" if name == "SIGKILL" else f"killed by {name}"
        with self.log.open("rb") as log:
            log.seek(self._log_offset)
            text = log.read().decode("utf-8", "replace")
        _, *errors = re.split(r"^error: ", text, flags=re.MULTILINE)
        last = (errors or text.strip().splitlines() or [f"exited with code {self.code}"])[-1]
        message = " ".join(last.split())
        return message if len(message) <= _MAX_MESSAGE_LENGTH else f"{message[: _MAX_MESSAGE_LENGTH - 3]}..."

    def _start(self) -> subprocess.Popen[bytes]:
        """Start the process in its own session, so that it does not receive the terminal's signals a second time."""
        self.log.parent.mkdir(parents=True, exist_ok=True)
        threads = {"OMP_NUM_THREADS": str(self._threads)}
        with self.log.open("ab") as log:
            self._log_offset = log.tell()
            return subprocess.Popen[bytes](
                build_trial_command(self._plan, self.run, self._parameters),
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                env={**threads, **os.environ},
                **system.get_detach_options(),
            )


def build_trial_command(plan: SweepPlan, run: RunDirectory, parameters: Mapping[str, Any]) -> list[str]:
    """Return the command line that starts or resumes a trial."""
    fairlead = [sys.executable, "-m", "fairlead"]
    if run.recipe.is_file():
        return [*fairlead, "resume", str(run.path)]
    overrides = {**parameters, "run.directory": str(run.path.parent), "run.name": run.path.name}
    return [*fairlead, "train", str(plan.base), *(f"{key}={json.dumps(value)}" for key, value in overrides.items())]


def _is_finished(run: RunDirectory) -> bool:
    return run.model.is_dir() and run.summary.is_file() and run.read_json("summary.json").get("status") == "finished"


def _is_running(run: RunDirectory) -> bool:
    lock = run.path / ".lock"
    lock_file = acquire_lock(lock) if lock.is_file() else None
    if lock_file is None:
        return lock.is_file()
    lock_file.close()
    return False

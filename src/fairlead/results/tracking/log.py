"""Averages the metrics of the steps, writes ``metrics.jsonl`` and passes each line to the trackers.

The log's state is part of the checkpoint, so a run that resumes between two lines writes the same lines as an
uninterrupted one. Only the fields for time and memory differ.
"""

from __future__ import annotations

import math
import sys
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

from fairlead.errors import RunError
from fairlead.results.tracking.run_directory import RunDirectory
from fairlead.utils import messages, system

if TYPE_CHECKING:  # fairlead.types imports torch, which is not needed for reading run directories.
    from fairlead.types import Progress, Sink


class MetricsLog:
    """An ``Observer`` that writes a line every ``log_every`` steps and at the last step.

    A metric's value is its mean over the steps since the previous line, ignoring steps where it is NaN. Metrics named
    ``eval/...`` are not averaged, and are written at the step that produced them. A write error never stops a run; it
    is reported once.
    """

    def __init__(
        self,
        run: RunDirectory,
        *,
        log_every: int = 10,
        sinks: Sequence[Sink] = (),
        device: str = "cpu",
    ) -> None:
        self._run = run
        self._log_every = log_every
        self._sinks = sinks
        self._device = device
        self._sums: dict[str, tuple[float, int]] = {}
        self._tokens = 0
        self._seconds = 0.0
        self._unwritten: list[dict[str, float]] = []
        self._warned: set[str] = set()
        self._logged_step: int | None = None

    def after_step(self, progress: Progress) -> None:
        heldout = {name: value for name, value in progress.metrics.items() if name.startswith("eval/")}
        for name, value in progress.metrics.items():
            if name not in heldout:
                total, count = self._sums.get(name, (0.0, 0))
                self._sums[name] = (total, count) if math.isnan(value) else (total + value, count + 1)
        is_due = progress.step % self._log_every == 0 or progress.step == progress.num_steps
        if is_due and progress.step != self._logged_step:  # A run that stops early reports its last step again.
            self._logged_step = progress.step
            self._write(progress, self._take_means() | self._measure_performance(progress) | heldout)
        elif heldout:
            self._write(progress, heldout)

    def close(self) -> None:
        self._flush()
        for sink in self._sinks:
            try:
                sink.close()
            except Exception as error:
                self._warn(type(sink).__name__, error)

    def add_sinks(self, sinks: Sequence[Sink]) -> None:
        """Add trackers. They are opened after the checkpoint is loaded, because they need the step to continue from."""
        self._sinks = (*self._sinks, *sinks)

    def state_dict(self) -> dict[str, Any]:
        return {
            "sums": dict(self._sums),
            "tokens": self._tokens,
            "seconds": self._seconds,
            "unwritten": [*self._unwritten],
        }

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self._sums = {name: (total, count) for name, (total, count) in state["sums"].items()}
        self._tokens = state["tokens"]
        self._seconds = state["seconds"]
        self._unwritten = [*state["unwritten"]]

    def _take_means(self) -> dict[str, float]:
        means = {name: total / count if count else math.nan for name, (total, count) in self._sums.items()}
        self._sums = {}
        return means

    def _measure_performance(self, progress: Progress) -> dict[str, float]:
        tokens = progress.tokens - self._tokens
        seconds = progress.seconds - self._seconds
        self._tokens = progress.tokens
        self._seconds = progress.seconds
        return {
            "performance/tokens_per_second": tokens / seconds if seconds > 0 else math.nan,
            "performance/peak_memory_gb": _read_peak_memory_gb(self._device),
        }

    def _write(self, progress: Progress, metrics: Mapping[str, float]) -> None:
        row = {
            "step": progress.step,
            "seconds": progress.seconds,
            "tokens": progress.tokens,
            **metrics,
        }
        self._unwritten.append(row)
        self._flush()
        finite = {name: value for name, value in row.items() if name != "step" and math.isfinite(value)}
        for sink in self._sinks:
            try:
                sink.log(finite, progress.step)
            except Exception as error:
                self._warn(type(sink).__name__, error)

    def _flush(self) -> None:
        if not self._unwritten:
            return
        try:
            self._run.append("metrics.jsonl", self._unwritten)
            self._unwritten.clear()
        except RunError as error:  # The lines are kept, and written with the next one.
            self._warn("metrics.jsonl", error)

    def _warn(self, destination: str, error: Exception) -> None:
        if destination not in self._warned:
            self._warned.add(destination)
            messages.warn(f"warning: cannot write metrics to {destination}, training continues: {error}")


def _read_peak_memory_gb(device: str) -> float:
    """Return the process's peak memory in 10^9 bytes: that of tensors on a CUDA device, otherwise resident memory."""
    if device != "cpu" and (torch := sys.modules.get("torch")) is not None:
        from fairlead.utils import devices

        if (peak := devices.read_peak_memory(torch.device(device))) is not None:
            return peak / 1e9
    return system.read_peak_memory() / 1e9

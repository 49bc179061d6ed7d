"""Tracks the current phase of a run, and kills the process at a chosen event of a phase.

The events come from Python's profiler: calls, returns and C calls. They are identical in every process that starts from
the same files, so an event's number identifies a reproducible moment.
"""

from __future__ import annotations

import mmap
import os
import signal
import sys
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from types import CodeType, FrameType, TracebackType
from typing import Any, Self

from fairlead.run.trainer import TrainingRun

PHASE_BY_FUNCTION = {
    ("training/checkpoint.py", "find_latest_checkpoint"): "resuming",
    ("training/checkpoint.py", "RunState.load"): "resuming",
    ("rollout/store.py", "RolloutStore.sample"): "sampling",
    ("rollout/rows.py", "score_kept"): "scoring",
    ("rollout/collect.py", "Collector.measure"): "measuring",
    ("rollout/store.py", "_write"): "round write",
    ("rollout/store.py", "RolloutStore.save"): "round write",
    ("training/loop.py", "run"): "training",
    ("training/gradient.py", "evaluate"): "evaluating",
    ("algorithms/shared/online/evaluation.py", "evaluation.<locals>.measure"): "evaluating",
    ("run/monitoring/previews.py", "SampledResponses.after_step"): "evaluating",
    ("results/tracking/log.py", "MetricsLog.after_step"): "logging",
    ("training/checkpoint.py", "RunState.save"): "checkpoint write",
    ("training/checkpointer.py", "Checkpointer._prune"): "pruning",
    ("run/monitoring/candidates.py", "Candidates._write"): "candidate write",
    ("run/monitoring/response_check.py", "ResponseCheck.compare"): "checking",
    ("run/ending/save.py", "save_judgement"): "handing over",
    ("run/ending/save.py", "write_model"): "model save",
}
"""Maps a file and a function to the phase that it starts. When calls are nested, the innermost one applies."""
IMPORT_PHASE, START_PHASE, FINISH_PHASE = "importing", "starting", "finishing"
"""The phases outside those functions: before profiling starts, until training ends, and after that."""
MIN_START_EVENTS = 400_000
"""A lower bound on the number of events in the starting phase."""
PHASES = list(dict.fromkeys((IMPORT_PHASE, START_PHASE, *PHASE_BY_FUNCTION.values(), FINISH_PHASE)))


@dataclass(frozen=True, slots=True)
class KillPoint:
    """The moment at which to kill a process: an event of a phase, counted from 1 in each process."""

    phase: str
    event: int
    delay: float | None
    """The seconds that the process keeps running after the event. With None, it is killed at the event."""


class PhaseTracker:
    """A context manager that profiles the process.

    ``page`` is a file that still contains the phase after the process has died. ``warn`` notifies the parent that the
    event has occurred, for delayed kills that the parent performs.
    """

    def __init__(self, page: Path, aim: KillPoint | None, warn: Callable[[], Any]) -> None:
        self._aim, self._warn = aim, warn
        with page.open("r+b") as file:
            self._page = mmap.mmap(file.fileno(), 1)
        self._known: dict[CodeType, str | None] = {}
        self._inside = [START_PHASE]
        self.counts: Counter[str] = Counter()

    def __enter__(self) -> Self:
        self._page[0] = PHASES.index(START_PHASE)
        if self._aim is not None and self._aim.phase == START_PHASE:
            sys.setprofile(self._event)
        else:  # Profiling doubles the run time, and half of that time is spent before training.
            self._begin_with(TrainingRun, "train")
        return self

    def _begin_with(self, module: Any, name: str) -> None:
        function = getattr(module, name)

        def watched(*args: Any) -> Any:
            sys.setprofile(self._event)
            return function(*args)

        setattr(module, name, watched)

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None) -> None:
        sys.setprofile(None)
        self._page.close()

    def _event(self, frame: FrameType, event: str, _: Any) -> None:
        begins = None if event.startswith("c_") else self._phase_of(frame.f_code)
        if begins is not None and event == "call":
            self._inside.append(begins)
            self._page[0] = PHASES.index(begins)
        phase = self._inside[-1]
        self.counts[phase] += 1
        aim = self._aim
        if aim is not None and phase == aim.phase and self.counts[phase] == aim.event:
            if aim.delay is None:
                os.kill(os.getpid(), signal.SIGKILL)
            self._warn()
        if begins is not None and event == "return":
            if self._inside.pop() == "training":
                self._inside[0] = FINISH_PHASE
            self._page[0] = PHASES.index(self._inside[-1])

    def _phase_of(self, code: CodeType) -> str | None:
        if code not in self._known:
            name = Path(code.co_filename).as_posix().rpartition("/fairlead/")[2]
            self._known[code] = PHASE_BY_FUNCTION.get((name, code.co_qualname))
        return self._known[code]


def create_phase_file(path: Path) -> None:
    path.write_bytes(bytes([PHASES.index(IMPORT_PHASE)]))


def read_phase(page: Path) -> str:
    return PHASES[page.read_bytes()[0]]

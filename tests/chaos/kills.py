"""Kills runs at seeded random moments, resumes them and compares them with an uninterrupted run."""

from __future__ import annotations

import json
import multiprocessing
import os
import random
import shutil
import sys
import time
import traceback
import warnings
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from multiprocessing.connection import Connection, wait
from pathlib import Path
from typing import Any

from tests.chaos.run_files import find_differing_files, read_run_files
from tests.chaos.runs import build_settings, train, write_inputs
from tests.chaos.watch import (
    IMPORT_PHASE,
    MIN_START_EVENTS,
    START_PHASE,
    KillPoint,
    PhaseTracker,
    create_phase_file,
    read_phase,
)
from transformers.utils import logging

import fairlead

TIMEOUT = 300.0
"""The number of seconds after which a process is considered to hang."""
MAX_KILLS_PER_RUN = 6
"""The maximum number of times that one run is killed."""
DELAYED_KILL_EVERY = 3
"""One in this many kills is delayed after its event, so that it can land inside a write or a matmul."""
MAX_DELAY = 0.02


class ChaosError(Exception):
    """Raised when a process neither finishes successfully nor is killed."""


@dataclass(slots=True)
class Tally:
    algorithm: str
    kills: int = 0
    forked: int = 0
    fresh: int = 0
    phases: Counter[str] = field(default_factory=Counter)
    """The number of kills in each phase."""
    in_a_row: int = 0
    """The number of restarted processes that were killed again before they saved a new checkpoint."""
    restarts: int = 0
    runs: int = 0
    mismatches: list[str] = field(default_factory=list)
    seconds: float = 0.0

    def as_dict(self) -> dict[str, Any]:
        return {**asdict(self), "phases": dict(sorted(self.phases.items())), "seconds": round(self.seconds, 1)}


def run_in_child(algorithm: str, run_folder: Path, aim: KillPoint | None, warn: Connection) -> None:
    """Train in a child process. The first run in a folder, and any run that is to be killed, is profiled."""
    with (run_folder / "log.txt").open("a") as log:
        os.dup2(log.fileno(), 1)
        os.dup2(log.fileno(), 2)
    os.chdir(run_folder)
    logging.disable_progress_bar()  # Forks share its lock with the parent, and a killed one may hold it.
    try:
        if aim is None and Path("runs").exists():
            train(algorithm)
        else:
            with PhaseTracker(run_folder / "phase", aim, lambda: warn.send(None)) as watch:
                train(algorithm)
            Path("events.json").write_text(json.dumps(watch.counts))
    except BaseException:
        traceback.print_exc()
        os._exit(1)
    os._exit(0)  # Skip the cleanup handlers, which belong to the parent.


def start_run(algorithm: str, run_folder: Path, aim: KillPoint | None, *, fresh: bool = False) -> str | None:
    """Start the run and return the phase in which it was killed, or None if it finished.

    Raises ChaosError if it ends in any other way.
    """
    create_phase_file(run_folder / "phase")
    context: Any = multiprocessing.get_context("spawn" if fresh else "fork")
    receiver, warn = context.Pipe(duplex=False)
    process = context.Process(target=run_in_child, args=(algorithm, run_folder, aim, warn))
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", DeprecationWarning)  # Python 3.12+ warns about forking with threads.
        process.start()
    warn.close()
    if receiver in wait([process.sentinel, receiver], TIMEOUT) and aim is not None and aim.delay is not None:
        with suppress(EOFError):  # The process has already exited.
            receiver.recv()
            time.sleep(aim.delay)
            process.kill()
    process.join(TIMEOUT)
    receiver.close()
    if process.exitcode == -9:
        return read_phase(run_folder / "phase")
    if process.exitcode != 0:
        process.kill()
        log_tail = (run_folder / "log.txt").read_text().strip()[-2000:]
        raise ChaosError(f"{algorithm} in {run_folder} ended with {process.exitcode}:\n{log_tail}")
    return None


def train_base_model(folder: Path) -> Path:
    """Train and save the base model for the runs that use adapters.

    It is trained in this process, so that later forks inherit the imported modules.
    """
    run_folder = folder / "for-base"
    write_inputs(run_folder, "pretrain", run_folder)
    settings = build_settings("pretrain") | {
        "run.directory": str(run_folder),
        "data.path": str(run_folder / "rows.jsonl"),
    }
    return fairlead.train({"algorithm": "pretrain"}, settings | {"data.cache": "none"}).path / "model"


def kill_and_resume(
    algorithm: str, folder: Path, base: Path, *, forked: int, fresh: int, seconds: float = 1e9, seed: int = 0
) -> Iterator[Tally]:
    """Kill runs of ``algorithm`` the given number of times, or until the time is up.

    Yields the tally after each run.
    """
    start_time, tally = time.monotonic(), Tally(algorithm)
    write_inputs(folder / "whole", algorithm, base)
    start_run(algorithm, folder / "whole", None)
    expected = read_run_files(folder / "whole" / "runs" / algorithm)
    event_counts: dict[str, int] = json.loads((folder / "whole" / "events.json").read_text())
    events = {**event_counts, START_PHASE: MIN_START_EVENTS}
    kills = Counter(dict.fromkeys(events, 0))
    while tally.kills < forked + fresh and time.monotonic() - start_time < seconds:
        run_folder = folder / f"run-{tally.runs:03d}"
        write_inputs(run_folder, algorithm, base)
        rng = random.Random(f"{seed} {algorithm} run {tally.runs}")
        planned, ended = rng.randint(1, MAX_KILLS_PER_RUN), False
        try:
            while planned and not ended and tally.kills < forked + fresh:
                is_fresh = (tally.fresh < fresh and tally.kills % 10 == 9) or tally.forked >= forked
                ended = _kill_once(tally, run_folder, choose_kill_point(kills, events, rng), kills, fresh=is_fresh)
                planned -= 1
            if not ended:
                tally.restarts += 1
                start_run(algorithm, run_folder, None)
            differences = find_differing_files(expected, read_run_files(run_folder / "runs" / algorithm))
        except ChaosError as error:
            print(error, file=sys.stderr)
            differences = ["ended with an error"]
        tally.mismatches += [f"{run_folder.name}: {each}" for each in differences]
        tally.runs += 1
        if not differences:
            shutil.rmtree(run_folder)
        tally.seconds = time.monotonic() - start_time
        yield tally


def choose_kill_point(kills: Counter[str], events: dict[str, int], rng: random.Random) -> KillPoint:
    """Choose a random moment in the phase that has been targeted least often."""
    least = min(kills.values())
    phase = rng.choice([name for name in events if kills[name] == least])
    delay = rng.uniform(0, MAX_DELAY) if rng.randrange(DELAYED_KILL_EVERY) == 0 else None
    return KillPoint(phase, rng.randint(1, events[phase]), delay)


def _kill_once(tally: Tally, run_folder: Path, aim: KillPoint, kills: Counter[str], *, fresh: bool) -> bool:
    """Start the run with a kill point, and return whether the run finished."""
    run = run_folder / "runs" / tally.algorithm
    before = _list_checkpoints(run)
    is_restart = (run_folder / "log.txt").exists()
    tally.restarts += is_restart
    phase = start_run(tally.algorithm, run_folder, aim, fresh=fresh)
    if phase is None:
        return True
    assert phase != IMPORT_PHASE
    kills[aim.phase] += 1
    tally.kills += 1
    tally.fresh += fresh
    tally.forked += not fresh
    tally.phases[phase] += 1
    tally.in_a_row += is_restart and _list_checkpoints(run) == before
    return _is_finished(run)


def _list_checkpoints(run: Path) -> set[str]:
    return {path.parent.name for path in run.glob("checkpoints/step-*/manifest.json")}


def _is_finished(run: Path) -> bool:
    """Return whether the run finished before the kill, in which case a restart would be refused."""
    summary = run / "summary.json"
    return summary.exists() and json.loads(summary.read_text())["status"] == "finished"

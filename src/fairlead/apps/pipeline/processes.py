"""Run stages concurrently in worker processes, starting each stage as soon as its dependencies have finished."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import FIRST_COMPLETED, Future, ThreadPoolExecutor, wait
from contextlib import closing, suppress
from graphlib import TopologicalSorter
from pathlib import Path

from fairlead import errors
from fairlead.apps.pipeline.spec import PipelineStage
from fairlead.data.rendering.tokenize import count_cores
from fairlead.errors import FairleadError, Interrupted, Terminated
from fairlead.run.loop.signals import STOP_RETURN_CODES, collect_stop_signals
from fairlead.utils import system

POLL_SECONDS = 0.2
"""The interval in seconds between checks for a stop signal."""

StageRunner = Callable[[PipelineStage, "WorkerPool | None"], None]
"""Runs a stage in a worker process, or in the current process if the second argument is None."""


class WorkerPool:
    """A pool of worker processes. Workers are reused, because their imports take longer than many stages do."""

    def __init__(self, jobs: int, environment: Mapping[str, str] | None = None) -> None:
        self._environment = environment or {}
        self._threads = max(1, count_cores() // jobs)
        self._started = list[subprocess.Popen[bytes]]()
        self._idle = list[subprocess.Popen[bytes]]()
        self._is_stopped = False

    def run(self, stage: PipelineStage) -> None:
        """Run a stage in a worker and write its output to STAGE.log. Re-raises the stage's error."""
        self.run_with_log(stage, stage.folder.with_suffix(".log"))

    def run_with_log(self, stage: PipelineStage, log: Path | None) -> None:
        """Without a ``log``, the worker writes to this process's terminal."""
        stage.folder.parent.mkdir(parents=True, exist_ok=True)
        try:
            worker = self._idle.pop()
        except IndexError:
            worker = self._start()
        assert worker.stdin is not None and worker.stdout is not None
        with suppress(BrokenPipeError):  # The worker has exited, which is reported below.
            worker.stdin.write(json.dumps([str(stage.home), stage.name, log and str(log)]).encode() + b"\n")
        if reply := worker.stdout.readline():
            self._idle.append(worker)
            if error := json.loads(reply):
                raise getattr(errors, error["kind"])(error["message"], error["hint"])
            return
        code = worker.wait()
        if code in STOP_RETURN_CODES:
            raise Interrupted("stopped")
        cause = f"was killed by signal {-code}, probably out of memory" if code == -9 else f"exited with code {code}"
        raise FairleadError(f"the worker process {cause}", hint=f"its output is in {log}" if log else None)

    def _start(self) -> subprocess.Popen[bytes]:
        worker = subprocess.Popen[bytes](
            [sys.executable, "-m", "fairlead.apps.pipeline"],
            bufsize=0,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            env={
                "OMP_NUM_THREADS": str(self._threads),
                **os.environ,
                **self._environment,
                "PYTHONPATH": os.pathsep.join(path or os.getcwd() for path in sys.path),
            },
            **system.get_detach_options(),
        )
        self._started.append(worker)
        if self._is_stopped:  # A stop was requested while the worker was starting.
            system.ask_to_stop(worker)
        return worker

    def stop(self) -> None:
        """Ask the workers to save and stop after the current step. A second call stops them immediately."""
        self._is_stopped = True
        for worker in [*self._started]:
            system.ask_to_stop(worker)

    def kill(self) -> None:
        for worker in self._started:
            worker.kill()

    def close(self) -> None:
        """Close the input of every worker and wait for it to exit."""
        for worker in self._started:
            worker.communicate()


def run_stages(stages: Sequence[PipelineStage], jobs: int, do: StageRunner, say: Callable[[str], None]) -> None:
    """Run all stages, up to ``jobs`` at a time. A stage that cannot overlap with any other runs in this process.

    If a stage fails, no new stage starts, the running ones finish, and the first error is raised. Raises Interrupted
    or Terminated after a stop signal.
    """
    order = TopologicalSorter(find_dependencies(stages))
    positions = {stage.name: position for position, stage in enumerate(stages)}
    order.prepare()
    ready = [*order.get_ready()]
    while ready:
        if len(ready) == 1:
            do(stages[positions[ready[0]]], None)
            order.done(ready.pop())
            ready += order.get_ready()
            continue
        processes = WorkerPool(jobs)
        running = dict[Future[None], str]()
        failures = list[BaseException]()
        num_forwarded = 0
        with collect_stop_signals(say, "the stages") as signals, closing(processes), ThreadPoolExecutor(jobs) as pool:
            while running or (len(ready) > 1 and not signals and not failures):
                ready.sort(key=positions.__getitem__)
                while ready and len(running) < jobs and not signals and not failures:
                    name = ready.pop(0)
                    running[pool.submit(do, stages[positions[name]], processes)] = name
                for future in wait(running, POLL_SECONDS, FIRST_COMPLETED).done:
                    name = running.pop(future)
                    error = future.exception()
                    if error is None:
                        order.done(name)
                        ready += order.get_ready()
                    elif not signals:
                        failures.append(error)
                        if running:
                            say(f"{error}\nwaiting for {' and '.join(running.values())}")
                for _ in signals[num_forwarded:]:
                    num_forwarded += 1
                    processes.stop()
        if signals:
            raise (Terminated if signals[0].name == "SIGTERM" else Interrupted)(
                f"stopped by {signals[0].name}", hint="run the same command to resume"
            )
        if failures:
            raise failures[0]


def find_dependencies(stages: Sequence[PipelineStage]) -> dict[str, set[str]]:
    """Return the dependencies of each stage.

    A stage depends on the stages that it refers to. An evaluation also waits for earlier evaluations and reports of
    the same runs, because it overwrites the files that they use.
    """
    dependencies: dict[str, set[str]] = {}
    for position, stage in enumerate(stages):
        dependencies[stage.name] = {*stage.upstream}
        if stage.verb == "evaluate":
            dependencies[stage.name] |= {
                other.name
                for other in stages[:position]
                if other.verb in ("evaluate", "report") and {*other.subject} & {*stage.subject}
            }
    return dependencies

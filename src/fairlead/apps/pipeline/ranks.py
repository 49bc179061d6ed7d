"""Runs a training stage on several GPUs of this machine, with one worker process for each."""

from __future__ import annotations

import os
import socket
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import ExitStack, closing

from fairlead.apps.pipeline.processes import POLL_SECONDS, WorkerPool
from fairlead.apps.pipeline.spec import PipelineStage
from fairlead.errors import ConfigError, Interrupted, RanksError, Terminated
from fairlead.run.loop.signals import collect_stop_signals

ADDRESS = "127.0.0.1"
GRACE_SECONDS = 30.0
"""After one rank has failed, the others have this long to exit. They could otherwise wait for it to connect."""


def check_ranks(num_ranks: int, num_jobs: int) -> None:
    """Raise ConfigError unless the pipeline can start this many ranks itself."""
    if (size := os.environ.get("WORLD_SIZE", "1")) != "1":
        raise ConfigError(
            f"a pipeline was started in {size} processes", hint=f"start it once, without torchrun, with --ranks {size}"
        )
    if num_ranks == 1:
        return
    if num_jobs > 1:
        raise ConfigError(f"--jobs {num_jobs} and --ranks {num_ranks} would compete for the GPUs", hint="use only one")

    from fairlead.utils.devices import count_gpus

    if 0 < (num_gpus := count_gpus()) < num_ranks:
        raise ConfigError(f"--ranks {num_ranks} needs as many GPUs, found {num_gpus}", hint=f"use --ranks {num_gpus}")


def run_on_ranks(stage: PipelineStage, num_ranks: int, say: Callable[[str], None]) -> None:
    """Run the stage as torchrun would, and raise the error of the rank that caused a failure."""
    with socket.socket() as listener:
        listener.bind((ADDRESS, 0))
        port = listener.getsockname()[1]
    common = {"MASTER_ADDR": ADDRESS, "MASTER_PORT": str(port), "WORLD_SIZE": str(num_ranks)}
    workers = [
        WorkerPool(num_ranks, common | {"RANK": str(rank), "LOCAL_RANK": str(rank)}) for rank in range(num_ranks)
    ]

    errors: list[BaseException] = []
    with collect_stop_signals(say, "the ranks") as signals, ExitStack() as stack, ThreadPoolExecutor(num_ranks) as pool:
        running = {pool.submit(stack.enter_context(closing(each)).run_with_log, stage, None) for each in workers}
        num_forwarded = 0
        deadline = None
        while running:
            done, running = wait(running, POLL_SECONDS)
            errors += filter(None, (future.exception() for future in done))
            for _ in signals[num_forwarded:]:
                num_forwarded += 1
                for worker in workers:
                    worker.stop()

            # After a request to stop, one rank may still be writing the checkpoint.
            if deadline is None and not all(isinstance(error, Interrupted) for error in errors):
                deadline = time.monotonic() + GRACE_SECONDS
            if deadline is not None and time.monotonic() > deadline:
                for worker in workers:
                    worker.kill()

    if signals:
        kind = Terminated if signals[0].name == "SIGTERM" else Interrupted
        raise kind(f"stopped by {signals[0].name}", hint="run the same command to resume")
    if errors:  # A RanksError only reports that another rank has failed.
        raise min(errors, key=lambda error: isinstance(error, RanksError))

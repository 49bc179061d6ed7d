"""Runs a function in the background."""

from __future__ import annotations

import threading
from collections.abc import Callable
from concurrent.futures import Future
from functools import cache
from typing import Any, cast


def start_thread[T](function: Callable[[], T]) -> Future[T]:
    """Call ``function`` in a thread that does not delay the end of the process."""
    future = Future[T]()

    def run() -> None:
        try:
            future.set_result(function())
        except BaseException as error:  # A function that calls sys.exit must not leave its caller waiting.
            future.set_exception(error)

    threading.Thread(target=run, daemon=True).start()
    return future


@cache
def abandon_workers_at_exit() -> None:
    """Let the process end even if a function of `start_thread` has left a task hanging in an executor.

    At exit, Python waits for the workers of all executors, also for daemon threads, and has no public way to prevent
    that. Its hooks run in reverse order, so this one comes before those of the executors.
    """
    from concurrent.futures import process, thread

    def abandon() -> None:
        # A worker is a daemon if a daemon started it. The executors of the main thread still finish their tasks.
        queues = cast(Any, thread)._threads_queues
        for worker in [worker for worker in list(queues) if worker.daemon]:
            del queues[worker]

        # A pool's manager is not waited for either, because a killed child may have left one of its queues locked.
        wakeups = cast(Any, process)._threads_wakeups
        for manager in [manager for manager in list(wakeups) if manager.daemon]:
            del wakeups[manager]
            for child in list(manager.processes.values()):
                child.kill()

    cast(Any, threading)._register_atexit(abandon)

"""Runs a function in the background."""

from __future__ import annotations

import threading
from collections.abc import Callable
from concurrent.futures import Future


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

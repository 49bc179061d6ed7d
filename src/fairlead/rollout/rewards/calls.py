"""Imports and calls a user's reward function, optionally with a time limit or in worker processes.

This module does not import torch, so that workers start quickly.
"""

from __future__ import annotations

import asyncio
import functools
import inspect
import os
import signal
import threading
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from concurrent.futures import Future, wait
from concurrent.futures.process import BrokenProcessPool
from typing import Any, cast

from fairlead.errors import ConfigError, TrainingError
from fairlead.rollout.rewards.signatures import adapt_signature
from fairlead.utils.imports import import_object
from fairlead.utils.spawn import create_process_pool

_INTERRUPT_INTERVAL_SECONDS = 0.1

RewardFunction = Callable[..., Any]
"""A function with trlX's signature, ``samples, prompts, outputs, **columns``, that returns a number or a sequence
per sample.
"""


class TimedOut(BaseException):
    """The result of a call that exceeded its time limit.

    It is also raised to interrupt the call, and derives from BaseException so that `except Exception` cannot catch it.
    """


def load_function(source: str) -> RewardFunction:
    """Import `module:function`. Raises ConfigError if it does not exist or is not callable."""
    try:
        function: Any = import_object(source)
    except (ImportError, AttributeError) as error:
        raise ConfigError(
            f"cannot import the reward {source!r}: {error}",
            hint="write it as module:function, and make sure that the module can be imported",
        ) from error
    if not callable(function):
        raise ConfigError(f"{source} is a {type(function).__name__}, not a function")
    return cast(RewardFunction, function)


def call_all(function: RewardFunction, calls: Sequence[Mapping[str, Any]], timeout: float | None = None) -> list[Any]:
    """Return the result of each call, or a `TimedOut`. Results that are awaitable are awaited concurrently."""
    results = [_call_with_timeout(functools.partial(function, **call), timeout) for call in calls]

    futures = {index: schedule_awaitable(result) for index, result in enumerate(results) if inspect.isawaitable(result)}
    try:
        done, _ = wait(futures.values(), timeout, return_when="FIRST_EXCEPTION")
        for index, future in futures.items():
            results[index] = future.result() if future in done else TimedOut()
    finally:
        for future in futures.values():
            future.cancel()
    return results


def schedule_awaitable(result: Awaitable[Any]) -> Future[Any]:
    """Start an awaitable on this process's shared event loop, and return a future for its result."""
    return asyncio.run_coroutine_threadsafe(_await(result), _start_event_loop(os.getpid()))


async def _await(result: Awaitable[Any]) -> Any:
    return await result


@functools.cache
def _start_event_loop(process_id: int) -> asyncio.AbstractEventLoop:
    """Return the loop of all reward functions and tools, which may keep locks and HTTP clients that are bound to it.

    It has a thread of its own, because the main thread of a notebook already runs a loop.
    """
    loop = asyncio.new_event_loop()
    threading.Thread(target=loop.run_forever, name=f"reward loop of {process_id}", daemon=True).start()
    return loop


def _call_with_timeout(call: Callable[[], Any], timeout: float | None) -> Any:
    if timeout is None:
        return call()
    can_interrupt = hasattr(signal, "setitimer") and threading.current_thread() is threading.main_thread()
    try:
        return _call_with_watchdog(call, timeout) if can_interrupt else _call_in_thread(call, timeout)
    except TimedOut:
        return TimedOut()


def _call_with_watchdog(call: Callable[[], Any], timeout: float) -> Any:
    """Interrupt the call after ``timeout`` seconds, and again every tenth of a second if it catches that.

    Libraries such as math-verify cancel SIGALRM's timer, so this uses another signal. A thread sends it while the call
    waits, and a timer of CPU time does so while the call holds the interpreter's lock, as a regular expression does.
    """
    deadline = time.monotonic() + timeout
    finished = threading.Event()
    caller = threading.get_ident()
    is_running = True

    def interrupt(*_: object) -> None:
        if is_running and time.monotonic() >= deadline:
            raise TimedOut

    def watch() -> None:
        while not finished.wait(max(deadline - time.monotonic(), 0.0) or _INTERRUPT_INTERVAL_SECONDS):
            signal.pthread_kill(caller, signal.SIGVTALRM)

    previous_handler = signal.signal(signal.SIGVTALRM, interrupt)
    watchdog = threading.Thread(target=watch, daemon=True)
    try:
        watchdog.start()
        first_delay = min(timeout, _INTERRUPT_INTERVAL_SECONDS)
        signal.setitimer(signal.ITIMER_VIRTUAL, first_delay, _INTERRUPT_INTERVAL_SECONDS)
        return call()
    finally:
        is_running = False
        signal.setitimer(signal.ITIMER_VIRTUAL, 0)
        finished.set()
        watchdog.join()
        signal.signal(signal.SIGVTALRM, previous_handler if callable(previous_handler) else signal.SIG_IGN)


def _call_in_thread(call: Callable[[], Any], timeout: float) -> Any:
    """Stop waiting for the call after ``timeout`` seconds. A thread cannot be interrupted, so it keeps running."""
    future = Future[Any]()

    def run() -> None:
        try:
            future.set_result(call())
        except BaseException as error:
            future.set_exception(error)

    threading.Thread(target=run, daemon=True).start()
    return future.result() if wait([future], timeout).done else TimedOut()


class Workers:
    """A pool of processes that call a function. It shuts down when this object is garbage-collected."""

    def __init__(
        self, source: str, number: int, arguments: Mapping[str, Any] | None = None, timeout: float | None = None
    ) -> None:
        """Create a pool of ``number`` processes for the function ``source``. ``arguments`` go to `adapt_signature`."""
        self._source = source
        self._call = functools.partial(_call_in_worker, source, arguments, timeout)
        self._pool = create_process_pool(number, script=source.startswith("__main__:"))

    def __call__(self, calls: Sequence[Mapping[str, Any]]) -> list[Any]:
        """Return the result of each call. Raises TrainingError if a process dies."""
        try:
            return list(self._pool.map(self._call, calls))
        except BrokenProcessPool as error:
            raise TrainingError(
                f"a process that called the reward {self._source} was killed, probably out of memory",
                hint="use fewer workers, or set workers=0 to debug the function in the training process",
            ) from error


def _call_in_worker(
    source: str, arguments: Mapping[str, Any] | None, timeout: float | None, call: Mapping[str, Any]
) -> Any:
    function = adapt_signature(_load_cached(source), arguments)
    (result,) = call_all(function, [call], timeout)
    return result


_load_cached = functools.cache(load_function)

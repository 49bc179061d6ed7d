"""Turns Ctrl-C, SIGTERM and a stop file into a request to save a checkpoint and stop."""

from __future__ import annotations

import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from pathlib import Path
from typing import TYPE_CHECKING, Any

from fairlead.utils.system import CONTROL_C_EXIT, STOP_SIGNALS

if TYPE_CHECKING:
    from fairlead.training.checkpointer import Checkpointer
    from fairlead.types import Progress

STOP_RETURN_CODES = (130, 143, -signal.SIGINT, -signal.SIGTERM, CONTROL_C_EXIT)
"""The return codes of a process that was asked to stop."""
STOP_FILE = ".stop"
_RECEIVED = ContextVar[list[signal.Signals]]("received_stop_signals")


class StopRequest:
    """An observer that stops a run when `STOP_FILE` appears in it. Windows cannot signal an unrelated process."""

    def __init__(self, folder: Path, checkpointer: Checkpointer) -> None:
        self._file = folder / STOP_FILE
        self._checkpointer = checkpointer
        self.close()

    def after_step(self, progress: Progress) -> None:
        if self._file.exists():
            self._checkpointer.stop_reason = "a stop request"

    def close(self) -> None:
        self._file.unlink(missing_ok=True)


@contextmanager
def stop_signals(checkpointer: Checkpointer, say: Callable[[str], None]) -> Iterator[None]:
    """Make Ctrl-C and SIGTERM save a checkpoint at the end of the step. A second signal stops the run immediately."""
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    previous = {number: signal.getsignal(number) for number in STOP_SIGNALS}

    def restore_handlers() -> None:
        for number, handler in previous.items():
            signal.signal(number, handler)

    def request_stop(number: int, _: Any) -> None:
        _RECEIVED.get([]).append(signal.Signals(number))
        checkpointer.stop_reason = signal.Signals(number).name
        say(f"{checkpointer.stop_reason}: saving after this step; repeat the signal to stop immediately")
        restore_handlers()

    for number in previous:
        signal.signal(number, request_stop)
    try:
        yield
    finally:
        restore_handlers()


@contextmanager
def note_stop_signals() -> Iterator[list[signal.Signals]]:
    """Yield a list of the stop signals that runs in the block receive. A run in its last step finishes regardless."""
    token = _RECEIVED.set([])
    try:
        yield _RECEIVED.get()
    finally:
        _RECEIVED.reset(token)


def is_in_pipeline() -> bool:
    """Return whether the caller runs within `note_stop_signals`, and so may be followed by other stages."""
    return _RECEIVED.get(None) is not None


@contextmanager
def collect_stop_signals(say: Callable[[str], None], what: str) -> Iterator[list[signal.Signals]]:
    """Collect stop signals in the yielded list, for a command that forwards them to its child processes.

    ``what`` names those processes in the message. Outside the main thread, the list remains empty.
    """
    received: list[signal.Signals] = []
    if threading.current_thread() is not threading.main_thread():
        yield received
        return

    def collect(number: int, _: Any) -> None:
        received.append(signal.Signals(number))
        if len(received) == 1:
            say(f"{received[0].name}: {what} save and stop; repeat the signal to stop them immediately")

    previous = {number: signal.signal(number, collect) for number in STOP_SIGNALS}
    try:
        yield received
    finally:
        for number, handler in previous.items():
            signal.signal(number, handler)

"""Sends Fairlead's messages through `logging`, under the logger "fairlead". By default they appear on stderr."""

from __future__ import annotations

import functools
import logging
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

_log_files: list[Path] = []


class WarningText(str):
    """A message that `log` reports as a warning. Use it for warnings in a list of notes or passed to a callback."""

    __slots__ = ()


class _ConsoleHandler(logging.Handler):
    """Writes to the current stderr, unless the program has its own console handler, which already shows the message."""

    def emit(self, record: logging.LogRecord) -> None:
        handlers = (*logging.getLogger().handlers, *logging.getLogger("fairlead").handlers)
        if not any(getattr(handler, "stream", None) in (sys.stderr, sys.stdout) for handler in handlers):
            sys.stderr.write(f"{record.getMessage()}\n")
            sys.stderr.flush()


@functools.cache
def get_logger() -> logging.Logger:
    """Return the logger "fairlead". Its level is INFO unless the program has set another."""
    logger = logging.getLogger("fairlead")
    logger.addHandler(_ConsoleHandler())
    logger.setLevel(logger.level or logging.INFO)
    return logger


def log(text: str) -> None:
    """Log a message at the level INFO, or at WARNING if it is a `WarningText`."""
    record(text)
    get_logger().log(logging.WARNING if isinstance(text, WarningText) else logging.INFO, text)


def warn(text: str, *args: object) -> None:
    """Log a warning. ``args`` are formatted with `%`, as in `logging`."""
    log(WarningText(text % args if args else text))


def record(text: str) -> None:
    """Append a message to the active log files without showing it. A file that cannot be written is skipped."""
    for path in _log_files:
        with suppress(OSError), path.open("a", encoding="utf-8", errors="backslashreplace") as file:
            file.write(f"{time.strftime('%Y-%m-%d %H:%M:%S')}  {text}\n")


@contextmanager
def recording_to(path: Path) -> Iterator[None]:
    """Append all messages to a file while the block runs, regardless of the logger's level."""
    _log_files.append(path)
    try:
        yield
    finally:
        _log_files.remove(path)

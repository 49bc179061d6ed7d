"""Sends Fairlead's messages through `logging`, under the logger "fairlead". By default they appear on stderr."""

from __future__ import annotations

import functools
import logging
import os
import re
import shutil
import sys
import textwrap
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from pathlib import Path
from typing import TextIO

from fairlead.utils.credentials import find_credentials, hide_credentials

VERBOSE_VARIABLE = "FAIRLEAD_VERBOSE"
"""The environment variable through which `--verbose` reaches the processes that a command starts."""
MAX_WIDTH = 120
_COMMAND = re.compile(r"(^|: )\s*(\S*fairlead|torchrun) ")

_log_files: list[Path] = []
_credentials: set[str] = set()
_shown: ContextVar[set[str] | None] = ContextVar("shown", default=None)


class WarningText(str):
    """A message that `log` reports as a warning. Use it for warnings in a list of notes or passed to a callback."""

    __slots__ = ()


class DetailText(str):
    """A message that `log` writes to train.log, but shows only with `--verbose` or at the level DEBUG."""

    __slots__ = ()


class RoutineText(str):
    """A message about a stage's set-up that a single run shows, but that is a detail within `keep_brief`."""

    __slots__ = ()


def wrap(text: str, stream: TextIO) -> str:
    """Break long lines between words if ``stream`` is a terminal. Commands stay whole, so that they can be copied."""
    if not stream.isatty():
        return text
    width = min(shutil.get_terminal_size().columns, MAX_WIDTH)
    lines: list[str] = []
    for line in text.split("\n"):
        if len(line) > width and not _COMMAND.search(line):
            indent = " " * (len(line) - len(line.lstrip()) + 2)
            line = textwrap.fill(line, width, subsequent_indent=indent, break_long_words=False, break_on_hyphens=False)
        lines.append(line)
    return "\n".join(lines)


class _ConsoleHandler(logging.Handler):
    """Writes to the current stderr, unless the program has its own console handler, which already shows the message."""

    def emit(self, record: logging.LogRecord) -> None:
        handlers = (*logging.getLogger().handlers, *logging.getLogger("fairlead").handlers)
        if not any(getattr(handler, "stream", None) in (sys.stderr, sys.stdout) for handler in handlers):
            sys.stderr.write(f"{wrap(record.getMessage(), sys.stderr)}\n")
            sys.stderr.flush()


@functools.cache
def get_logger() -> logging.Logger:
    """Return the logger "fairlead". Its level is INFO unless the program has set another."""
    logger = logging.getLogger("fairlead")
    logger.addHandler(_ConsoleHandler())
    logger.setLevel(logger.level or (logging.DEBUG if os.environ.get(VERBOSE_VARIABLE) == "1" else logging.INFO))
    return logger


def is_verbose() -> bool:
    return get_logger().isEnabledFor(logging.DEBUG)


def show_details(is_requested: bool) -> None:
    if is_requested:
        os.environ[VERBOSE_VARIABLE] = "1"
        get_logger().setLevel(logging.DEBUG)


@contextmanager
def keep_brief() -> Iterator[None]:
    """Treat a `RoutineText` as a detail, and also what the block has shown before, unless that is a warning."""
    token = _shown.set(_shown.get() or set())
    try:
        yield
    finally:
        _shown.reset(token)


def is_brief() -> bool:
    """Return whether this is within `keep_brief`, and the user has not asked for details."""
    return _shown.get() is not None and not is_verbose()


def log(text: str) -> None:
    """Log a message at the level INFO, unless it is a `WarningText` or a `DetailText`."""
    record(text)
    if (shown := _shown.get()) is not None:
        is_repeated = text in shown and not isinstance(text, WarningText)
        shown.add(text)
        text = DetailText(text) if is_repeated or isinstance(text, RoutineText) else text
    levels: dict[type, int] = {WarningText: logging.WARNING, DetailText: logging.DEBUG}
    get_logger().log(levels.get(type(text), logging.INFO), hide_secrets(text))


def warn(text: str, *args: object) -> None:
    """Log a warning. ``args`` are formatted with `%`, as in `logging`."""
    log(WarningText(text % args if args else text))


def hide_in_logs(settings: object) -> None:
    """Keep the credentials in a recipe out of all messages from now on. A batch job's console is a log file too."""
    _credentials.update(find_credentials(settings))


def hide_secrets(text: str) -> str:
    return hide_credentials(text, _credentials)


def record(text: str) -> None:
    """Append a message to the active log files without showing it. A file that cannot be written is skipped."""
    for path in _log_files:
        with suppress(OSError), path.open("a", encoding="utf-8", errors="backslashreplace") as file:
            file.write(f"{time.strftime('%Y-%m-%d %H:%M:%S')}  {hide_secrets(text)}\n")


@contextmanager
def recording_to(path: Path) -> Iterator[None]:
    """Append all messages to a file while the block runs, regardless of the logger's level."""
    _log_files.append(path)
    try:
        yield
    finally:
        _log_files.remove(path)

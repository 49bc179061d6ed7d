"""Handles processes, signals, memory and consoles, which differ between POSIX and Windows. Imports no torch."""

from __future__ import annotations

import gc
import io
import os
import shlex
import signal
import subprocess
import sys
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, TextIO

LOAD_FILE = Path("/proc/loadavg")
SPIN_COUNT = 1000
"""This is some tens of microseconds, or about the time that Python needs between two operations."""

IS_WINDOWS = sys.platform == "win32"
STOP_SIGNALS = tuple(getattr(signal, name) for name in ("SIGINT", "SIGTERM", "SIGBREAK") if hasattr(signal, name))
"""The signals that ask a run to save and stop."""
CREATE_NEW_PROCESS_GROUP = 0x200
CTRL_BREAK_EVENT = 1
CONTROL_C_EXIT = 0xC000013A
"""Constants of the Windows API."""


def get_detach_options() -> dict[str, Any]:
    """Return the `Popen` arguments that shield a child from the terminal's Ctrl-C, so the parent can forward it."""
    return {"creationflags": CREATE_NEW_PROCESS_GROUP} if IS_WINDOWS else {"start_new_session": True}


def ask_to_stop(process: subprocess.Popen[bytes]) -> None:
    """Ask a detached child to save and stop. On Windows, `terminate` would kill it at once."""
    process.send_signal(CTRL_BREAK_EVENT if IS_WINDOWS else signal.SIGTERM)


def read_peak_memory() -> int:
    """Return the largest resident memory of this process so far, in bytes."""
    try:
        import resource
    except ImportError:
        import psutil

        memory = psutil.Process().memory_info()
        return getattr(memory, "peak_wset", memory.rss)
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * (1 if sys.platform == "darwin" else 1024)


@contextmanager
def gc_disabled() -> Iterator[None]:
    """Pause the garbage collector, which would repeatedly scan the many long-lived objects that the block creates."""
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if was_enabled:
            gc.enable()


def configure_openmp() -> None:
    """Choose how torch's threads wait for their next operation, unless the user has. This must precede its import.

    By default they spin for milliseconds, which is several times slower next to a busy program. If they sleep at once,
    waking them takes a fifth of a small model's step. So they spin briefly, and only if the machine is mostly idle.
    """
    if "OMP_WAIT_POLICY" not in os.environ:
        os.environ["OMP_WAIT_POLICY"] = "passive"
        if _is_mostly_idle():
            os.environ.setdefault("GOMP_SPINCOUNT", str(SPIN_COUNT))


def _is_mostly_idle() -> bool:
    """Return whether other programs use fewer than half of the CPUs at this moment. Only Linux reports that."""
    try:
        num_running = int(LOAD_FILE.read_text("ascii").split()[3].partition("/")[0])
    except (OSError, ValueError, IndexError):
        return False
    return num_running - 1 < (os.cpu_count() or 1) / 2


def configure_console() -> None:
    """Make printing any text succeed. Windows would write pipes and files in a legacy code page, so they get UTF-8."""
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper):
            encoding = "utf-8" if IS_WINDOWS and not stream.isatty() else stream.encoding
            stream.reconfigure(encoding=encoding, errors="backslashreplace")


def can_redraw(stream: TextIO) -> bool:
    """Return whether a stream is a terminal that can redraw lines.

    A notebook runs `!commands` in a pseudo-terminal, but does not interpret cursor movements.
    """
    return stream.isatty() and os.environ.get("TERM") != "dumb" and "JPY_PARENT_PID" not in os.environ


def join_command(words: Iterable[str]) -> str:
    """Join arguments into a command line, quoted for the user's shell."""
    return subprocess.list2cmdline(list(words)) if IS_WINDOWS else shlex.join(words)


def quote(word: str) -> str:
    return join_command([word])


def split_command(text: str) -> list[str]:
    """Split a command line into arguments. On Windows, a backslash is part of a path and not an escape."""
    lexer = shlex.shlex(text, posix=True)
    lexer.whitespace_split = True
    lexer.commenters = ""
    lexer.escape = "" if IS_WINDOWS else "\\"
    return list(lexer)


def allow_open_files(count: int) -> None:
    """Raise the limit on open files to ``count``, as far as the system allows. It is only 256 on macOS."""
    if sys.platform != "win32":
        import resource

        soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
        if 0 <= soft < count:
            resource.setrlimit(resource.RLIMIT_NOFILE, (count if hard < 0 else min(count, hard), hard))

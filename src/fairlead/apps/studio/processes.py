"""Starts `fairlead` commands in the background, and finds and stops the process of any run."""

from __future__ import annotations

import os
import platform
import re
import signal
import subprocess
import sys
import threading
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import Any

from fairlead.errors import FairleadError, Interrupted, RunError, Terminated
from fairlead.run.loop.signals import STOP_FILE
from fairlead.utils import system
from fairlead.utils.files import read_lock_owner


class Commands:
    """Background commands. Each writes to its own log file and keeps running when the studio exits."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._running: dict[str, subprocess.Popen[bytes]] = {}
        self._failed: dict[str, str] = {}
        self._sequences = set[str]()
        self._lock = threading.RLock()

    def begin(self, name: str, words: Sequence[str]) -> subprocess.Popen[bytes]:
        """Start `fairlead` with the arguments ``words``. Raises RunError if a command with this name is running."""
        with self._lock:
            self.require_free(name)
            return self._start(name, words)

    def require_free(self, name: str) -> None:
        if name in self.states()[0]:
            raise RunError(f"{name} is already running", hint="wait for it to finish")
        self._failed.pop(name, None)

    def _start(self, name: str, arguments: Sequence[str]) -> subprocess.Popen[bytes]:
        self._folder.mkdir(parents=True, exist_ok=True)
        command = [sys.executable, "-m", "fairlead", *arguments]
        with self._get_log_path(name).open("wb") as file:
            process: subprocess.Popen[Any] = subprocess.Popen(
                command, stdout=file, stderr=file, stdin=subprocess.DEVNULL, **system.get_detach_options()
            )
        self._running[name] = process
        return process

    def follow(self, name: str, orders: Iterable[Sequence[str]], end: Callable[[], object]) -> None:
        """Run several commands in sequence, and call ``end`` if all succeed. Raises RunError like `begin`."""
        with self._lock:
            self.require_free(name)
            self._sequences.add(name)

        def run_all() -> None:
            try:
                if not any(self._start(name, words).wait() for words in orders):
                    end()
            except FairleadError as error:
                self._failed[name] = str(error)
            finally:
                self._sequences.discard(name)

        threading.Thread(target=run_all, name=name, daemon=True).start()

    def states(self) -> tuple[set[str], dict[str, str]]:
        """Return the names of the running commands, and the error message of each command whose last attempt failed."""
        with self._lock:
            for name, process in list(self._running.items()):
                if process.poll() is not None:
                    del self._running[name]
                    if process.returncode not in (0, Interrupted.exit_code, Terminated.exit_code):
                        self._failed[name] = self._read_error(name, process.returncode)
            return set(self._running) | self._sequences, dict(self._failed)

    def _get_log_path(self, name: str) -> Path:
        return self._folder / f"{name.replace('/', '-')}.log"

    def _read_error(self, name: str, code: int) -> str:
        output = self._get_log_path(name).read_text("utf-8", errors="replace").strip()
        _, is_error, message = output.rpartition("error: ")
        return (
            message if is_error else "\n".join(output.splitlines()[-3:]) or f"the command failed with exit code {code}"
        )


def wait_for_command(arguments: Sequence[str]) -> None:
    """Wait for a `fairlead` command that an earlier studio started, if it is still running."""
    import psutil

    tail = ["fairlead", *arguments]
    processes = psutil.process_iter(["cmdline"])
    psutil.wait_procs([each for each in processes if (each.info["cmdline"] or [])[-len(tail) :] == tail])


def find_process(run: Path) -> int | None:
    """Return the ID of the local process that is training a run, or None.

    This is the process that the run's lock file names, provided that it has the file open. Acquiring the lock
    instead, even briefly, could make a starting run fail.
    """
    import psutil

    lock = run / ".lock"
    try:
        owner = re.match(r"(\d+) on (.*)", read_lock_owner(lock))
        if owner is None or owner[2] != platform.node():
            return None
        process = psutil.Process(int(owner[1]))
        lock_path = os.path.realpath(lock)
        return process.pid if any(file.path == lock_path for file in process.open_files()) else None
    except (OSError, ValueError, psutil.Error):
        return None


def stop(run: Path) -> None:
    """Stop a run like Ctrl-C: it finishes its step and saves a checkpoint. Raises RunError if it is not running."""
    pid = find_process(run)
    if not pid:
        raise RunError(f"{run.name} is not running on this machine")
    if system.IS_WINDOWS:
        (run / STOP_FILE).touch()
    else:
        os.kill(pid, signal.SIGINT)

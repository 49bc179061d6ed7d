"""Starts `fairlead` commands as background jobs, and finds and stops the process of any run.

The state of a job is in its folder, so it is the same for every studio. Nothing here starts a job unless asked to.
"""

from __future__ import annotations

import hashlib
import json
import os
import platform
import re
import shutil
import signal
import subprocess
import sys
import threading
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from fairlead.errors import RunError
from fairlead.results.report.run_files import read_json
from fairlead.run.loop.signals import STOP_FILE
from fairlead.utils import system
from fairlead.utils.files import atomic_write, read_lock_owner

RUNNER = "fairlead.apps.studio.job_runner"
JOB_FILE = "job.json"
END_FILE = "end.json"


@dataclass(frozen=True, slots=True)
class Job:
    folder: Path
    request: dict[str, Any]
    """Its `commands`, their working `directory`, and whatever else was passed to `Jobs.start`."""
    status: str
    """One of running, finished, stopped and failed. A job that was killed counts as stopped."""
    error: str | None
    lines: list[str]
    """The result of a job that estimates the time of a run."""
    changed: float

    @property
    def log(self) -> Path:
        return self.folder / "output.log"

    @property
    def is_running(self) -> bool:
        return self.status == "running"


class Jobs:
    """Background jobs, each of which is identified by a kind and a name. They keep running when the studio exits."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._children: dict[Path, subprocess.Popen[bytes]] = {}
        self.lock = threading.RLock()
        """Hold it from checking that a name is free until its job has started."""

    def start(
        self, kind: str, name: str, commands: Sequence[Sequence[str]], *, directory: Path | None = None, **fields: Any
    ) -> None:
        """Run `fairlead` with each list of arguments in turn. Raises RunError if this job is already running."""
        with self.lock:
            if self.is_running(kind, name):
                raise RunError(f"{name} is already running", hint="wait for it to finish, or stop it")
            folder = self.locate(kind, name)
            self.forget(kind, name)
            request = {"name": name, "commands": commands, "directory": str(directory or Path.cwd()), **fields}
            with atomic_write(folder / JOB_FILE) as file:
                file.write(json.dumps(request).encode())
            self._launch(folder, request["directory"])

    def _launch(self, folder: Path, directory: str) -> None:
        with (folder / "output.log").open("wb") as log:
            self._children[folder] = child = subprocess.Popen[bytes](
                [sys.executable, "-m", RUNNER, str(folder)],
                cwd=directory,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                **system.get_detach_options(),
            )
        threading.Thread(target=child.wait, daemon=True).start()  # A process that nobody waits for stays a zombie.
        (folder / "process.json").write_text(json.dumps({"pid": child.pid}), "utf-8")

    def read(self, kind: str, name: str) -> Job | None:
        """Return the latest job of this kind and name, if there is one."""
        return self._read_folder(self.locate(kind, name))

    def read_all(self, kind: str) -> dict[str, Job]:
        jobs = map(self._read_folder, self._folder.glob(f"{kind}-*"))
        return {job.request["name"]: job for job in jobs if job is not None}

    def is_running(self, kind: str, name: str) -> bool:
        return (job := self.read(kind, name)) is not None and job.is_running

    def stop(self, kind: str, name: str) -> None:
        """Stop a job. Raises RunError if it is not running."""
        if (process := self._find_runner(self.locate(kind, name))) is None:
            raise RunError(f"{name} is not running on this machine", hint="reload the page to see its state")
        process.terminate()

    def forget(self, kind: str, name: str) -> None:
        """Remove the record of a job, and kill its process if it still has one."""
        import psutil

        with self.lock:
            folder = self.locate(kind, name)
            with suppress(psutil.Error):
                if process := self._find_runner(folder):
                    process.kill()
            if child := self._children.pop(folder, None):
                child.wait()
            shutil.rmtree(folder, ignore_errors=True)

    def locate(self, kind: str, name: str) -> Path:
        return self._folder / f"{kind}-{hashlib.sha256(name.encode()).hexdigest()[:16]}"

    def _read_folder(self, folder: Path) -> Job | None:
        with self.lock:
            if not (request := read_json(folder / JOB_FILE)):
                return None
            is_alive = self._find_runner(folder) is not None  # Asked first, because it writes its end before it exits.
            end = read_json(folder / END_FILE)
            changed = (folder / (END_FILE if end else JOB_FILE)).stat().st_mtime
        status = end.get("status") or ("running" if is_alive else "stopped")
        return Job(folder, request, status, end.get("error"), end.get("lines", []), changed)

    def _find_runner(self, folder: Path) -> Any:
        """Return the job's process, or None. After a restart of the machine, its ID may belong to another one."""
        import psutil

        with suppress(psutil.Error, KeyError):
            if child := self._children.get(folder):
                return psutil.Process(child.pid) if child.poll() is None else None
            process = psutil.Process(read_json(folder / "process.json")["pid"])
            return process if process.cmdline()[-2:] == [RUNNER, str(folder)] else None
        return None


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


def stop_process(run: Path, pid: int) -> None:
    """Stop a run so that it can be resumed. If it is training, it finishes its step and saves a checkpoint."""
    import psutil

    if not system.IS_WINDOWS:
        # During a check, Ctrl-C only skips that check. But SIGTERM would end a notebook or a script along with its run.
        process = psutil.Process(pid)
        is_command = any(Path(word).name in ("fairlead", RUNNER) for word in process.cmdline()[:3])
        process.send_signal(signal.SIGTERM if is_command else signal.SIGINT)
        return
    for lock in run.rglob(".lock"):  # In a pipeline, it is the running stage that looks for the file.
        if find_process(lock.parent):
            (lock.parent / STOP_FILE).touch()

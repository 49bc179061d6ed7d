"""Runs test code on several ranks that communicate through gloo.

Each rank is a fork of this process, so it does not need to import the libraries again.
"""

from __future__ import annotations

import os
import pickle
import socket
import sys
import traceback
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import torch
from torch.distributed import FileStore  # pyright: ignore[reportPrivateImportUsage]

from fairlead.training.distributed import Group

TIMEOUT = 60.0


def run_in_forks(tasks: Sequence[Callable[[], Any]], folder: Path, wait: bool = True) -> list[Any]:
    """Run each task in its own fork and return the results. With ``wait=False``, return the process ids instead."""
    folder.mkdir(parents=True, exist_ok=True)
    pids = [_fork(task, folder / f"{index}.pickle") for index, task in enumerate(tasks)]
    return wait_for_forks(pids, folder) if wait else pids


def wait_for_forks(pids: Sequence[int], folder: Path) -> list[Any]:
    """Wait for the forks and return their results.

    The result is the error as text if the task raised, and the negative signal number if the fork was killed.
    """
    exit_codes = [os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) for pid in pids]
    return [
        pickle.loads((folder / f"{index}.pickle").read_bytes()) if exit_code >= 0 else exit_code
        for index, exit_code in enumerate(exit_codes)
    ]


def _fork(task: Callable[[], Any], path: Path) -> int:
    sys.stdout.flush()
    sys.stderr.flush()
    if pid := os.fork():
        return pid
    try:
        torch.set_num_threads(1)
        result = task()
    except BaseException as error:
        result = f"{type(error).__name__}: {error}"
        if not type(error).__module__.startswith("fairlead"):
            traceback.print_exc()
    path.write_bytes(pickle.dumps(result))
    os._exit(0)


def run_on_ranks(size: int, folder: Path, work: Callable[[Group], Any], *, timeout: float = TIMEOUT) -> list[Any]:
    """Run ``work`` on ``size`` ranks and return the result of each rank."""
    folder.mkdir(parents=True, exist_ok=True)

    def task(rank: int) -> Any:
        store = FileStore(str(folder / "store"), size)
        group = Group(store, rank, size, device=torch.device("cpu"), timeout=timeout)
        try:
            return work(group)
        except BaseException as error:
            group.leave_note(str(error))
            raise
        finally:
            group.close()

    return run_in_forks([lambda rank=rank: task(rank) for rank in range(size)], folder)


def launch_ranks(size: int, folder: Path, work: Callable[[], Any], wait: bool = True) -> list[Any]:
    """Run ``work`` on ``size`` ranks with the environment variables that torchrun sets, and return the results."""
    with socket.socket() as listener:
        listener.bind(("127.0.0.1", 0))
        port = listener.getsockname()[1]

    def task(rank: int) -> Any:
        os.environ |= {
            "RANK": str(rank),
            "LOCAL_RANK": str(rank),
            "WORLD_SIZE": str(size),
            "MASTER_ADDR": "127.0.0.1",
            "MASTER_PORT": str(port),
        }
        return work()

    return run_in_forks([lambda rank=rank: task(rank) for rank in range(size)], folder, wait)

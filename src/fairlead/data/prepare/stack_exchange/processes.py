"""Runs the tasks of a pass in worker processes, and saves their results so that no task runs twice."""

from __future__ import annotations

import json
import multiprocessing
import os
import signal
import sys
import threading
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from concurrent.futures.process import BrokenProcessPool
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

from fairlead.data.sources import atomic_write
from fairlead.errors import DataError
from fairlead.utils.spawn import create_process_pool
from fairlead.utils.system import can_redraw

Call = tuple[Any, ...]
"""A task: a function, the target path that it writes, and its other arguments. The result must be JSON-serialisable."""
RunPass = Callable[[str, Sequence[Call]], list[dict[str, Any]]]


@contextmanager
def open_workers(number: int, folder: Path) -> Iterator[RunPass]:
    """Yield a function that runs the tasks of a named pass and returns their results in order.

    The result of each task is saved in a ``.json`` file next to its target, and the results of a finished pass are
    saved in ``folder``, so a resumed run skips both. If several tasks fail, the error of the first is raised. Raises
    DataError if a worker is killed.
    """
    with ExitStack() as stack:
        progress = stack.enter_context(_create_progress())
        pool: ProcessPoolExecutor | None = None

        def run(name: str, calls: Sequence[Call]) -> list[dict[str, Any]]:
            nonlocal pool
            if (result_file := folder / f"{name}.json").exists():
                return json.loads(result_file.read_bytes())
            pending = [call for call in calls if not _get_result_path(call).exists()]
            bar = progress.add_task(name, total=len(calls), completed=len(calls) - len(pending))
            if number > 1 and (pool or len(pending) > 1):
                pool = pool or stack.enter_context(_open_pool(number))
                futures = [pool.submit(_run_task, call) for call in pending]
                try:
                    for future in futures:
                        future.result()
                        progress.advance(bar)
                except BrokenProcessPool as error:
                    raise DataError(
                        f"a worker process was killed while {name}, probably because it ran out of memory",
                        "run the command again on fewer cores; finished parts are kept",
                    ) from error
            else:
                for call in pending:
                    _run_task(call)
                    progress.advance(bar)
            results = [json.loads(_get_result_path(call).read_bytes()) for call in calls]
            _write_json(result_file, results)
            return results

        yield run


@contextmanager
def _open_pool(num_workers: int) -> Iterator[ProcessPoolExecutor]:
    pool = create_process_pool(num_workers, _init_worker)
    try:
        yield pool
    finally:
        pool.shutdown(cancel_futures=True)


def _init_worker() -> None:
    """Set up a worker so that it uses one thread, leaves Ctrl-C to the parent, and exits when the parent does."""
    import pyarrow

    pyarrow.set_cpu_count(1)
    pyarrow.set_io_thread_count(1)
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    parent = multiprocessing.parent_process()
    assert parent is not None

    def watch() -> None:
        parent.join()
        os._exit(1)

    threading.Thread(target=watch, daemon=True).start()


def _run_task(call: Call) -> None:
    function, target, *arguments = call
    _write_json(_get_result_path(call), function(target, *arguments))


def _get_result_path(call: Call) -> Path:
    return call[1].with_suffix(".json")


def _write_json(path: Path, value: Any) -> None:
    with atomic_write(path) as file:
        file.write(json.dumps(value).encode())


def _create_progress() -> Any:
    from rich.console import Console
    from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeRemainingColumn

    console = Console(stderr=True)
    columns = (TextColumn("{task.description:>10}"), BarColumn(), MofNCompleteColumn(), TimeRemainingColumn())
    return Progress(*columns, console=console, disable=not can_redraw(sys.stderr))

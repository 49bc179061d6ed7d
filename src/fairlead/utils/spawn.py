"""Creates process pools that spawn their workers, because forking a process with threads or a GPU context may hang."""

from __future__ import annotations

import sys
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from multiprocessing.context import SpawnContext, SpawnProcess
from types import ModuleType
from typing import Any


def create_process_pool(
    number: int, begin: Callable[[], None] | None = None, *, script: bool = False
) -> ProcessPoolExecutor:
    """Return a pool of ``number`` workers, each of which first calls ``begin``.

    The workers import the main script only with ``script=True``, because a script without `if __name__ ==
    "__main__"` would run again in each of them.
    """
    return ProcessPoolExecutor(number, SpawnContext() if script else _WithoutScript(), begin)


class _Process(SpawnProcess):
    @staticmethod
    def _Popen(process_obj: Any) -> Any:
        main = sys.modules["__main__"]
        sys.modules["__main__"] = ModuleType("__main__")
        try:
            return SpawnProcess._Popen(process_obj)  # pyright: ignore[reportAttributeAccessIssue, reportPrivateUsage]
        finally:
            sys.modules["__main__"] = main


class _WithoutScript(SpawnContext):
    Process = _Process

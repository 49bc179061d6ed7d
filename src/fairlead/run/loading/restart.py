"""Lets a sharded run that ran out of memory continue with the next remedy when its command is repeated."""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from fairlead.algorithms.shared.context import RunContext
from fairlead.errors import MemoryLimitError
from fairlead.training.recovery import RestartNeeded
from fairlead.utils.files import atomic_write

FILE_NAME = "recovery.json"


@contextmanager
def record_remedies(folder: Path) -> Iterator[None]:
    """Store the remedies that a failure in the block asks for. The rank that fails does so, since no other knows."""
    path = folder / FILE_NAME
    try:
        yield
    except RestartNeeded as error:
        with atomic_write(path) as file:
            file.write(json.dumps(error.remedies).encode())
        raise
    except MemoryLimitError:
        if not (folder / "manifest.json").is_file():  # A smaller job may then take the name of this run.
            with suppress(OSError):
                path.unlink()
        raise


def adopt_remedies(stage: RunContext) -> None:
    """Apply the stored remedies, if there are any. All ranks must call this together."""

    def read() -> dict[str, Any]:
        path = stage.folder / FILE_NAME
        return json.loads(path.read_bytes()) if path.is_file() else {}

    stage.recovery.adopt(stage.ranks.broadcast(read))

"""Resumes a run and stops it after a given step, as SIGTERM would. The logged losses are used to compare releases.

python -m tests.released.resume RUN STEP

Run this command in the folder that contains the runs. It prints {step: loss}.
"""

from __future__ import annotations

import json
import sys
from contextlib import suppress
from pathlib import Path
from typing import Any
from unittest import mock

from fairlead.errors import Terminated
from fairlead.run.afterwards.fork import resume
from fairlead.training.checkpointer import Checkpointer


def stop_after_step(step: int) -> Any:
    """Return a patch that makes every run save a checkpoint and stop after ``step``."""
    after_step = Checkpointer.after_step

    def stop(self: Checkpointer, progress: Any) -> None:
        if progress.step >= step:
            self.stop_reason = "SIGTERM"
        after_step(self, progress)

    return mock.patch.object(Checkpointer, "after_step", stop)


def store_as_version(run: Path, loader_version: int) -> None:
    """Make the manifest of a new run look like that of an earlier version, for cases that no archive has."""
    file = run / "manifest.json"
    manifest = json.loads(file.read_text("utf-8"))
    del manifest["chosen"], manifest["heldout_prompts"]
    file.write_text(json.dumps(manifest | {"loader_version": loader_version}), "utf-8")


def read_losses(run: Path) -> dict[int, float]:
    rows = map(json.loads, (run / "metrics.jsonl").read_text("utf-8").splitlines())
    return {row["step"]: row["loss"] for row in rows if "loss" in row}


if __name__ == "__main__":
    run, step = Path(sys.argv[1]), int(sys.argv[2])
    with stop_after_step(step), suppress(Terminated):
        resume(run)
    print(json.dumps(read_losses(run)))

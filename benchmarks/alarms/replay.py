"""Runs today's alarm rules on a finished run. This is exact if the run had train.log_every=1."""

from __future__ import annotations

import tempfile
from pathlib import Path
from typing import Any

import yaml

from fairlead.results.tracking.run_directory import RunDirectory
from fairlead.run.monitoring.alarms import Alarms
from fairlead.types import Progress


def replay(run: Path) -> list[dict[str, Any]]:
    """Return the rows of alarms.jsonl that the run would get. The run directory is not changed."""
    recorded = RunDirectory(run)
    rows = recorded.read_jsonl("metrics.jsonl")
    train = yaml.safe_load(recorded.recipe.read_text("utf-8")).get("train", {})
    with tempfile.TemporaryDirectory() as temporary:
        directory = RunDirectory(Path(temporary))
        for name in ("recipe.yaml", "rounds", "heldout.jsonl"):
            (directory.path / name).symlink_to(run.resolve() / name)
        alarms = Alarms(directory, _show_failure, retention_weight=train.get("retention_weight", 0.0))
        for row in rows:
            metrics = {name: value for name, value in row.items() if isinstance(value, float | int)}
            alarms.after_step(Progress(row["step"], rows[-1]["step"], metrics, 0, 0.0))
        raised = directory.read_jsonl("alarms.jsonl")
    # This alarm needs the model, so it is taken from the recording.
    raised += [
        {"cause": "not_moving"} | row for row in recorded.read_jsonl("alarms.jsonl") if row["alarm"] == "not_moving"
    ]
    return sorted(raised, key=lambda row: row["step"])


def _show_failure(message: str) -> None:
    if not message.startswith("alarm at step"):
        raise RuntimeError(message)

"""Reads the files of a run while it may still be writing them. Missing files and partial lines are ignored."""

from __future__ import annotations

import json
import os
from collections.abc import Iterable, Iterator
from datetime import datetime
from pathlib import Path

from fairlead.results.diagnostics.outcome import read_verdict
from fairlead.results.diagnostics.runs import Row, as_mapping
from fairlead.results.report.run_files import read_json, read_recipe
from fairlead.results.tracking import RunDirectory


def find_project(run: Path) -> Path | None:
    """Return the folder from which a run was started, if its settings have paths that are relative to that."""
    location = as_mapping(read_recipe(run).get("run"))
    relative = Path(str(location.get("directory", "runs")), str(location.get("name") or run.name))
    absolute = run.resolve()
    project = Path(*absolute.parts[: -len(relative.parts)])
    return project if not relative.is_absolute() and project / relative == absolute else None


def read_start_time(run: Path) -> float | None:
    """Return when a run began. Unlike the times of its files, that stays the same when the run is copied."""
    try:
        return datetime.fromisoformat(str(read_json(run / "manifest.json").get("created"))).timestamp()
    except ValueError:
        return None


def find_trained_stage(run: Path) -> Path:
    """Return the stage whose model a pipeline has handed over, or the run itself."""
    stage = read_json(run / "summary.json").get("model_stage")
    return run / stage if stage and (run / stage).is_dir() else run


def find_best_run(run: Path) -> Path | None:
    """Return the `best/` that should be used instead of a run's own model. A pipeline has it in its delivered stage."""
    stage = find_trained_stage(run)
    best = RunDirectory(RunDirectory(stage).best)
    if not (best.recipe.is_file() and best.model.is_dir()):
        return None
    verdict = read_verdict(run)
    is_recommended = verdict.recommends_best or (not verdict.is_usable and read_verdict(stage).recommends_best)
    return best.path if is_recommended else None


def read_tail(path: Path, num_bytes: int) -> list[bytes]:
    """Return the lines that begin within the last ``num_bytes`` of a file."""
    try:
        with path.open("rb") as file:
            start = file.seek(max(0, file.seek(0, os.SEEK_END) - num_bytes))
            return file.read().split(b"\n")[1 if start else 0 :]
    except OSError:
        return []


def iter_rows(path: Path) -> Iterator[Row]:
    """Yield the rows of a JSONL file."""
    try:
        with path.open("rb") as file:
            yield from parse_rows(file)
    except OSError:
        return


def parse_rows(lines: Iterable[bytes]) -> Iterator[Row]:
    for line in lines:
        try:
            row = json.loads(line)
        except ValueError:
            continue
        if isinstance(row, dict):
            yield row

"""Reads the files of a run while it may still be writing them. Missing files and partial lines are ignored."""

from __future__ import annotations

import json
import os
from collections.abc import Iterable, Iterator
from functools import lru_cache
from pathlib import Path
from typing import Any

from fairlead.config.files import parse_yaml
from fairlead.errors import ConfigError
from fairlead.results.diagnostics.runs import Row, as_mapping
from fairlead.results.tracking.upgrade import rename_settings


def read_json(path: Path) -> Row:
    try:
        value = json.loads(path.read_bytes())
    except (OSError, ValueError):
        return {}
    return value if isinstance(value, dict) else {}


def read_recipe(run: Path) -> Row:
    """Return the run's recipe. The result is cached, so do not modify it."""
    try:
        return _parse_recipe((run / "recipe.yaml").read_text("utf-8"))
    except (OSError, ValueError, ConfigError):
        return {}


@lru_cache(maxsize=1024)
def _parse_recipe(text: str) -> Row:
    recipe: Any = parse_yaml(text, place="recipe.yaml")
    return rename_settings(recipe) if isinstance(recipe, dict) else {}


def find_project(run: Path) -> Path | None:
    """Return the folder from which a run was started, if its settings have paths that are relative to that."""
    location = as_mapping(read_recipe(run).get("run"))
    relative = Path(str(location.get("directory", "runs")), str(location.get("name") or run.name))
    absolute = run.resolve()
    project = Path(*absolute.parts[: -len(relative.parts)])
    return project if not relative.is_absolute() and project / relative == absolute else None


def find_trained_stage(run: Path) -> Path:
    """Return the stage whose model a pipeline has handed over, or the run itself."""
    stage = read_json(run / "summary.json").get("model_stage")
    return run / stage if stage and (run / stage).is_dir() else run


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

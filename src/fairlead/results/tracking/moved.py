"""Finds the inputs of a run that was started with absolute paths, after its project folder has moved."""

from __future__ import annotations

import os
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path, PureWindowsPath
from typing import Any

import yaml

from fairlead.config.files import read_mapping
from fairlead.errors import RunError
from fairlead.results.tracking.run_directory import RunDirectory
from fairlead.utils import messages
from fairlead.utils.files import file_sha256, find_moved, tree_sha256


def find_moved_inputs(run: RunDirectory) -> dict[str, str]:
    """Map each input that no longer exists to a file or folder in the run's project that has the recorded hash."""
    moved: dict[str, str] = {}
    with suppress(RunError, OSError):
        for entry in run.read_json("manifest.json").get("inputs", {}).values():
            if "sha256" in entry and not os.path.exists(entry["path"]):
                matches = (path for path in find_moved(entry["path"], run.path) if _has_content(path, entry))
                if match := next(matches, None):
                    moved[entry["path"]] = str(match)
    return moved


def update_moved_paths(run: RunDirectory) -> None:
    """Write the new locations of moved inputs into the run's recipe and manifest."""
    moved = find_moved_inputs(run)
    replace_input_paths(run, moved)
    for old, new in moved.items():
        messages.log(f"{old} has moved to {new}")


def replace_input_paths(run: RunDirectory, moved: Mapping[str, str]) -> None:
    """``moved`` maps the path of an input to another one with the same content."""
    if not moved:
        return
    recipe = _replace_paths(read_mapping(run.recipe)[0], moved)
    if PureWindowsPath(recipe["run"]["directory"]).root:
        depth = len(Path(recipe["run"]["name"] or run.path.name).parts)
        recipe["run"]["directory"] = str(run.path.resolve().parents[depth - 1])
    # The manifest is written last, so that an interrupted update is repeated.
    run.write_text("recipe.yaml", yaml.safe_dump(recipe, sort_keys=False, allow_unicode=True))
    run.write_json("manifest.json", _replace_paths(run.read_json("manifest.json"), moved))


def _has_content(path: Path, entry: Mapping[str, Any]) -> bool:
    folders = [path.parent] if path.is_file() else [path / "model", path]
    if files := entry.get("files"):
        return any(all(_has_hash(folder / name, digest) for name, digest in files.items()) for folder in folders)
    if path.is_file():
        return _has_hash(path, entry["sha256"])
    return any(folder.is_dir() and tree_sha256(folder) == entry["sha256"] for folder in folders)


def _has_hash(file: Path, digest: str) -> bool:
    return file.is_file() and file_sha256(file) == digest


def _replace_paths(value: Any, moved: Mapping[str, str]) -> Any:
    if isinstance(value, dict):
        return {_replace_paths(key, moved): _replace_paths(item, moved) for key, item in value.items()}
    if isinstance(value, list):
        return [_replace_paths(item, moved) for item in value]
    if not isinstance(value, str):
        return value
    setting, _, path = value.partition(": ")  # The manifest names one of several inputs "SETTING: PATH".
    return f"{setting}: {moved[path]}" if path in moved else moved.get(value, value)

"""Reads the files of a run as bytes for comparison, without wall-clock times and without the log of its messages."""

from __future__ import annotations

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any


def read_run_files(run: Path) -> dict[str, bytes]:
    """Return the bytes of each file in a run directory. Time fields are removed from JSON files."""
    return {
        str(path.relative_to(run)): _read_without_time(path)
        for path in sorted(run.rglob("*"))
        if path.is_file() and path.name not in (".lock", "train.log")
    }


def find_differing_files(ours: Mapping[str, bytes], theirs: Mapping[str, bytes]) -> list[str]:
    """Return the files that exist on only one side, or that differ."""
    return sorted(name for name in ours.keys() | theirs.keys() if ours.get(name) != theirs.get(name))


def _read_without_time(path: Path) -> bytes:
    home, _, _ = str(path).partition("/runs/")
    data = path.read_bytes().replace(home.encode(), b"")  # An adapter refers to its base by absolute path.
    if path.name == "metrics.jsonl":
        return json.dumps([_without_time(json.loads(line)) for line in data.splitlines()]).encode()
    if path.name in ("summary.json", "state.json"):
        return json.dumps(_without_time(json.loads(data))).encode()
    if path.name != "manifest.json":
        return data
    manifest = json.loads(data)
    if path.parent.parent.name == "checkpoints":  # It has the checksum of a file that contains timings.
        manifest["files"].pop("state.json")
        manifest.pop("sha256", None)
    return json.dumps({name: value for name, value in manifest.items() if name != "created"}).encode()


def _without_time(value: Any) -> Any:
    if isinstance(value, dict):
        return {
            name: _without_time(each)
            for name, each in value.items()
            if name != "seconds" and not name.startswith("performance/")
        }
    return value

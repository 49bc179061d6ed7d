"""Writes a results file with the figures and the command, commit and machine that produced them."""

from __future__ import annotations

import json
import os
import platform
import shutil
import subprocess
from collections.abc import Iterable, Mapping, Sequence
from datetime import date
from importlib.metadata import version
from pathlib import Path
from typing import Any

BENCHMARKS = Path(__file__).resolve().parents[1]


def read_commit(folder: str | None = None) -> str:
    """Return the present commit, or the latest one that has changed a ``folder`` of the repository."""
    command = ["git", "log", "-1", "--format=%h", *(["--", f":/{folder}"] if folder else [])]
    if shutil.which("git") is None:
        return ""
    return subprocess.run(command, capture_output=True, text=True, cwd=BENCHMARKS).stdout.strip()


def write(
    out: Path,
    command: str,
    cases: Sequence[Mapping[str, Any]],
    packages: Iterable[str] | Mapping[str, str],
    **more: Any,
) -> None:
    """Write the results. ``packages`` lists package names, or maps them to the versions in another environment."""
    result = {
        "command": command,
        "commit": read_commit(),
        "date": date.today().isoformat(),
        "hardware": f"{len(os.sched_getaffinity(0))} cores, {platform.processor() or platform.machine()}",
        "versions": dict(packages) if isinstance(packages, Mapping) else {name: version(name) for name in packages},
        **more,
        "cases": list(cases),
    }
    out.write_text(json.dumps(result, indent=2) + "\n", "utf-8")


def merge_cases(out: Path, cases: Iterable[Mapping[str, Any]], keys: Sequence[str]) -> list[Mapping[str, Any]]:
    """Return ``cases`` and the stored ones that they do not replace, so that a long benchmark can run in parts."""
    stored = json.loads(out.read_bytes())["cases"] if out.is_file() else []
    by_key = {tuple(case[key] for key in keys): case for case in (*stored, *cases)}
    return list(by_key.values())

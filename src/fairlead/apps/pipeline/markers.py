"""Reads the file in which a pipeline records the state of each stage."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

from fairlead.apps.pipeline.spec import PipelineStage
from fairlead.results.tracking.run_directory import MARKER
from fairlead.results.tracking.upgrade import upgrade_marker

OMITTED = "omitted"
"""The status, and the output, of a stage whose condition does not hold."""
OMITTED_FILE = ".omitted.json"
"""The file in the pipeline's folder with the stages whose condition did not hold, and the reason for each."""


def read_json(path: Path) -> dict[str, Any]:
    """Read a JSON object. Return an empty one if the file is missing or incomplete."""
    try:
        value = json.loads(path.read_bytes())
    except (OSError, ValueError):
        return {}
    return value if isinstance(value, dict) else {}


def read_marker(folder: Path) -> dict[str, Any]:
    """Return the marker of a stage, which is empty if the stage has not begun."""
    return upgrade_marker(read_json(folder / MARKER))


def read_upstream_markers(stage: PipelineStage) -> dict[str, dict[str, Any]]:
    """Return the markers of the stages that ``stage`` reads, as the last run of the pipeline left them."""
    omitted = read_omitted(stage.home)
    return {name: {"output": OMITTED} if name in omitted else read_marker(stage.home / name) for name in stage.upstream}


def read_omitted(home: Path) -> dict[str, str]:
    return read_json(home / OMITTED_FILE)


def list_subject_runs(stage: PipelineStage) -> list[Path]:
    """Return the folders of the runs that a stage names, without those that were omitted."""
    omitted = read_omitted(stage.home)
    return [stage.home / run for run in stage.subject if run not in omitted]

"""Completes the markers that do not list their stage's settings, from the pipeline that the folder has stored."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress

from fairlead.apps.pipeline.freshness import Marker, compare_with_run, describe_stage
from fairlead.apps.pipeline.markers import read_json, read_marker, read_upstream_markers
from fairlead.apps.pipeline.spec import read_pipeline
from fairlead.apps.pipeline.task import Task, resolve_task
from fairlead.config.files import read_mapping
from fairlead.errors import FairleadError
from fairlead.results.tracking import RunDirectory
from fairlead.results.tracking.run_directory import MARKER
from fairlead.results.tracking.upgrade import upgrade_pipeline
from fairlead.utils import messages


def complete_markers(home: RunDirectory, tasks: Sequence[Task]) -> None:
    """Call this with the folder locked, and before its pipeline.yaml is replaced."""
    incomplete = [task for task in tasks if read_marker(task.stage.folder).get("settings", {}) is None]
    confirmed = read_json(home.summary).get("stages", {})
    unchecked: list[str] = []
    for task in map(_find_stored_task, incomplete):
        stage = task.stage
        marker = read_marker(stage.folder)
        upstream = read_upstream_markers(stage)
        if stage.verb == "train":
            if not marker["output"] or compare_with_run(task):
                continue  # Its run decides, as it does outside a pipeline.
        elif stage.name not in confirmed and _has_newer_input(marker, upstream):
            continue  # The pipeline stopped before it could bring this stage up to date.

        description = describe_stage(task, upstream)
        RunDirectory(stage.folder).write_json(MARKER, marker | description)
        if stage.verb != "train" and description["inputs"]:
            unchecked.append(stage.name)

    if unchecked:
        messages.warn(
            f"warning: the stages {', '.join(unchecked)} did not record the content of the files that they read, which "
            "are assumed to be unchanged. To run such a stage again, remove its folder."
        )


def _find_stored_task(task: Task) -> Task:
    """Return the stage as it was last run. If that is unknown, or its files have moved, return the task itself."""
    home = task.stage.home
    with suppress(FairleadError):
        for stage in read_pipeline(home / "pipeline.yaml", folder=home).stages:
            if stage.name == task.stage.name:
                return resolve_task(stage)
    return task


def _has_newer_input(marker: Marker, upstream: Mapping[str, Marker]) -> bool:
    return "finished" in marker and any(each.get("finished", "") > marker["finished"] for each in upstream.values())


def announce_removed_values(home: RunDirectory) -> None:
    """Keep a stored pipeline that has to be converted, and name what its remaining stages run without."""
    file = home.path / "pipeline.yaml"
    removed: dict[str, list[str]] = {}
    with suppress(FairleadError):  # A missing or damaged file is simply replaced.
        stored = read_mapping(file)[0]
        if upgrade_pipeline(stored, removed) != stored:
            home.keep_original(file)

    # A stage that has begun gives its own notice when it resumes.
    waiting = {name: values for name, values in removed.items() if not RunDirectory(home.path / name).manifest.exists()}
    if named := [f"{name} ({', '.join(values)})" for name, values in waiting.items() if values]:
        messages.warn(f"warning: these stages run without what no longer exists: {'; '.join(named)}")

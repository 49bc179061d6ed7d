"""Refuses a pipeline that would destroy one of its own inputs, or stages that have been trained."""

from __future__ import annotations

import os
from collections.abc import Iterator, Sequence
from pathlib import Path

from fairlead.apps.pipeline.freshness import describe_stage, explain_change, explain_refusal, is_intact
from fairlead.apps.pipeline.markers import read_marker, read_upstream_markers
from fairlead.apps.pipeline.spec import Pipeline
from fairlead.apps.pipeline.task import Task
from fairlead.errors import RunError
from fairlead.models.loading.location import locate_base
from fairlead.results.tracking import RunDirectory
from fairlead.results.tracking.run_directory import MARKER
from fairlead.run.settings.input_hashes import find_model_folder, iter_texts, may_name_input
from fairlead.run.settings.resolve import find_free_name

RESULT_FILES = ("model", "evaluation", "metrics.jsonl", "samples.jsonl", "heldout.jsonl", "alarms.jsonl")
"""A `result` stage replaces these in the pipeline's own folder."""


def list_trained_stages(folder: Path) -> list[str]:
    """Return the stages in a pipeline's folder that have a model or a checkpoint."""
    runs = [RunDirectory(marker.parent) for marker in sorted(folder.glob(f"*/{MARKER}"))]
    return [run.path.name for run in runs if run.model.is_dir() or any(run.checkpoints.glob("step-*"))]


def _suggest_name(pipeline: Pipeline) -> str:
    setting = "run.name" if "about" in pipeline.content else "name"  # Only a plan of `align` has that section.
    return f"set {setting}={find_free_name(pipeline.folder)} to start a new run"


def refuse_replacing_inputs(pipeline: Pipeline, tasks: Sequence[Task]) -> None:
    """Raise RunError if a stage reads something that it, or a later stage, would replace."""
    for index, task in enumerate(tasks):
        outputs: list[Path] = []
        for stage in (each.stage for each in tasks[index:]):
            results = [stage.home / name for name in RESULT_FILES] if stage.verb == "result" else [stage.result]
            outputs += [path.resolve() for path in (stage.folder, *results)]

        for key, name, path in _iter_inputs(task):
            if any(map(path.resolve().is_relative_to, outputs)):
                raise RunError(
                    f"the stage {task.stage.name} reads {key}={name}, but this run would replace {path}",
                    hint=_suggest_name(pipeline),
                )


def _iter_inputs(task: Task) -> Iterator[tuple[str, str, Path]]:
    """Yield each existing file or folder that a stage reads, with its setting. An adapter also needs its base."""
    if task.stage.verb in ("result", "report"):
        return
    for key, name in iter_texts(task.settings):
        if key.startswith("run.") or not may_name_input(key, name) or not os.path.exists(name):
            continue
        model = find_model_folder(Path(name))
        yield key, name, model or Path(name)
        if model and (model / "adapter_config.json").is_file() and (base := locate_base(model)):
            yield key, name, find_model_folder(Path(base)) or Path(base)


def refuse_replacing_stages(pipeline: Pipeline, tasks: Sequence[Task]) -> None:
    """Raise RunError if the folder has trained stages that these tasks would delete or leave behind."""
    by_name = {task.stage.name: task for task in tasks}

    def explain_loss(name: str) -> str | None:
        if (task := by_name.get(name)) is None:
            return "it is not part of this run"
        marker = read_marker(task.stage.folder)
        if task.stage.verb == "train" and not marker.get("output"):
            return explain_refusal(task)
        if change := explain_change(task, marker, describe_stage(task, read_upstream_markers(task.stage))):
            return change
        return None if is_intact(task.stage, marker) else "its model was changed after it had finished"

    reasons = {name: explain_loss(name) for name in list_trained_stages(pipeline.folder)}
    if lost := [f"{pipeline.folder / name} ({reason})" for name, reason in reasons.items() if reason]:
        raise RunError(
            f"{pipeline.folder} has stages that were trained with other data or settings: {', '.join(lost)}",
            hint=f"{_suggest_name(pipeline)}, undo the change, or remove those stages to train them again",
        )

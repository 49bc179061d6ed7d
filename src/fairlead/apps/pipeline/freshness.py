"""Decides whether a stage is up to date, and whether an unfinished one can continue.

A stage is up to date if its ``.stage.json`` marks it as finished, the hash of its inputs is unchanged, and its result
is intact. The hash covers the settings that can affect the result, the content of the files that they name, and the
results of the stages that they refer to. It does not cover paths, so a pipeline folder can be moved.
"""

from __future__ import annotations

import hashlib
import json
import re
from collections.abc import Callable, Mapping
from functools import cache
from typing import Any

from fairlead._compat.recipes import drop_added_defaults
from fairlead._compat.stage_hashes import hash_former_input
from fairlead.apps.pipeline.markers import list_subject_runs, read_json
from fairlead.apps.pipeline.spec import PipelineStage
from fairlead.apps.pipeline.steps import get_report_path
from fairlead.apps.pipeline.task import Task
from fairlead.data.sources import get_revision, is_labels, pin_revision
from fairlead.errors import RunError
from fairlead.results.tracking import RunDirectory
from fairlead.run.identity import describe_changes, drop_free_settings, find_changes
from fairlead.run.input_hashes import INPUTS, hash_input, list_changed_inputs, list_edited_functions, may_name_input
from fairlead.utils.files import combine_hashes, file_sha256, tree_sha256

Marker = Mapping[str, Any]
HashInput = Callable[[str, str], str | None]
"""Takes the key and the value of a setting, and returns the hash of the input that it names."""


def _hash_named_input(key: str, value: str) -> str | None:
    return hash_input(value) if may_name_input(key, value) else None


def hash_inputs(task: Task, markers: Mapping[str, Marker]) -> str:
    """Hash everything that a stage's result depends on. ``markers`` are those of the earlier stages."""
    return _hash_settings(task.stage, markers, drop_free_settings(task.settings), _hash_named_input)


def is_unchanged(task: Task, markers: Mapping[str, Marker], marker: Marker, inputs: str) -> bool:
    """Return whether a stage's ``marker`` has the hash ``inputs``, or the one that an earlier version computes."""
    stored = marker.get("inputs")
    if not stored or stored == inputs:
        return bool(stored)
    hash_once = cache(hash_former_input)
    return any(stored == _hash_settings(task.stage, markers, reading, hash_once) for reading in task.readings)


def _hash_settings(
    stage: PipelineStage, markers: Mapping[str, Marker], settings: Mapping[str, Any], hash_value: HashInput
) -> str:
    folders = {str(stage.home / name): f"${{{name}}}" for name in stage.upstream}

    def replace_paths(value: Any, key: str) -> Any:
        """Replace stage folders with references, and other inputs with the hashes of their content."""
        if isinstance(value, Mapping):
            return {name: replace_paths(item, key if key in INPUTS else name) for name, item in value.items()}
        if isinstance(value, list | tuple):
            return [replace_paths(item, key) for item in value]
        if not isinstance(value, str):
            return value
        for folder, reference in folders.items():
            value = re.sub(rf"{re.escape(folder)}(?=[/\\]|$|\.jsonl$)", reference, value)
        if is_labels(value):
            return pin_revision(value, get_revision(value) or "")
        return hash_value(str(key), value) or value

    # The location of a run and its trackers do not affect its result. A report also depends on what its runs logged.
    settings = {key: value for key, value in drop_added_defaults(settings).items() if key not in ("run", "tracking")}
    is_report = stage.verb == "report"
    content = {
        "verb": stage.verb,
        "settings": replace_paths(settings, ""),
        "upstream": {name: markers[name] if is_report else markers[name]["output"] for name in stage.upstream},
    }
    return hashlib.sha256(json.dumps(content, sort_keys=True, default=str).encode()).hexdigest()


def hash_output(stage: PipelineStage) -> str | None:
    """Return the hash of a stage's result, or None if the result is missing."""
    folder = stage.folder
    if stage.verb == "train":
        return hash_input(str(folder / "model"))
    files = {
        "prepare": [*folder.glob("*.jsonl"), *folder.glob("*.parquet")],
        "merge": [*folder.glob("*.safetensors"), *folder.glob("config.json")],
        "cross_validate": [folder / "crossval.json"],
        "baselines": [folder / "baselines.json"],
        "evaluate": [folder / "metrics.json"],
        "result": [folder / "summary.json"],
        "report": [get_report_path(stage)],
    }.get(stage.verb, [stage.result])
    required = [*files]
    if stage.verb == "evaluate":  # Reports read the copy in each run's folder, which a later evaluation may replace.
        required += [run / "evaluation" / "metrics.json" for run in list_subject_runs(stage)]
    if stage.verb == "result" and not (stage.home / "model").is_dir():
        return None
    if not files or not all(file.is_file() for file in required):
        return None
    return combine_hashes({file.name: file_sha256(file) for file in files})


def is_intact(stage: PipelineStage, marker: Marker) -> bool:
    """Return whether a stage has finished, and still has the result that it had then."""
    output = marker.get("output")
    if not output or output == hash_output(stage):
        return bool(output)
    model = stage.folder / "model"  # Versions up to 0.4 hashed all of its files.
    return stage.verb == "train" and model.is_dir() and output == tree_sha256(model)


def can_resume(task: Task, *, has_same_inputs: bool) -> bool:
    """Return whether an unfinished stage continues. A run decides that as it does outside a pipeline."""
    run = RunDirectory(task.stage.folder)
    if task.stage.verb == "train" and run.recipe.exists():
        return describe_difference(task, counts_functions=False) is None
    if task.stage.verb == "cross_validate" and task.resolved is not None:
        recipe = read_json(run.path / "plan.json").get("recipe", {})
        return has_same_inputs and not (recipe and find_changes(recipe, task.resolved))
    return has_same_inputs


def describe_difference(task: Task, *, counts_functions: bool = True) -> str | None:
    """Return how a training stage differs from the run in its folder, as far as that run has recorded it."""
    from fairlead.run.build import PythonInputs
    from fairlead.run.manifest import fingerprint_inputs
    from fairlead.run.resolve import RecipeChangedError, follow_adapter, match_stored_recipe

    assert task.resolved is not None
    run = RunDirectory(task.stage.folder)
    try:
        recipe = match_stored_recipe(run.path, follow_adapter(task.resolved)).recipe
    except RecipeChangedError as error:
        return describe_changes(error.changes)
    except RunError as error:
        return error.message

    stored = read_json(run.manifest).get("inputs", {})
    current = fingerprint_inputs(recipe, PythonInputs(), stored)
    missing = [entry["path"] for key, entry in stored.items() if key not in current and key != "images"]
    if changed := list_changed_inputs(stored, current) + missing:
        return f"the content of {', '.join(changed)} has changed"
    if counts_functions and (edited := list_edited_functions(stored, current)):
        return f"{', '.join(edited)} was edited"
    return None

"""Decides whether a stage is up to date, and whether an unfinished one can continue.

A stage is up to date if its ``.stage.json`` marks it as finished, its result is intact, and nothing has changed in the
settings that the user chose, in the content of the files that it reads, or in the results of the stages that it refers
to. Defaults and paths do not count, so Fairlead can be updated, and a pipeline folder can be moved.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Mapping
from typing import Any

from fairlead.apps.pipeline.markers import list_subject_runs, read_json
from fairlead.apps.pipeline.spec import PipelineStage
from fairlead.apps.pipeline.steps import get_report_path
from fairlead.apps.pipeline.task import Task
from fairlead.config.resolve import Choices, find_changed_keys, is_within
from fairlead.data.sources import get_revision, is_labels, pin_revision
from fairlead.data.sources.hub import has_new_upload
from fairlead.errors import RunError
from fairlead.results.tracking import RunDirectory
from fairlead.results.tracking.upgrade import matches_former_hash, upgrade_plan
from fairlead.run.settings.identity import (
    Change,
    describe_changes,
    drop_free_settings,
    find_changes,
    find_differences,
    flatten_recipe,
    overlaps,
    select_chosen,
)
from fairlead.run.settings.input_hashes import (
    Entry,
    hash_imports,
    hash_input,
    iter_texts,
    list_changed_inputs,
    list_edited_functions,
    may_name_input,
)
from fairlead.run.settings.resolve import RecipeChangedError, follow_adapter, match_stored_recipe
from fairlead.utils.files import combine_hashes, file_sha256

Marker = Mapping[str, Any]


def describe_stage(task: Task, markers: Mapping[str, Marker]) -> dict[str, Any]:
    """Return the fields of a marker that the result depends on. ``markers`` are those of the earlier stages."""
    stage = task.stage
    folders = {str(stage.home / name): f"${{{name}}}" for name in stage.upstream}

    def refer_to_stages(text: str) -> str:
        for folder, reference in folders.items():
            text = re.sub(rf"{re.escape(folder)}(?=[/\\]|$|\.jsonl$)", reference, text)
        return text

    # The location of a run and its trackers do not affect its result.
    settings = {key: value for key, value in task.settings.items() if key not in ("run", "tracking")}
    settings = json.loads(json.dumps(flatten_recipe(drop_free_settings(settings)), default=str))
    settings = _replace_texts(settings, refer_to_stages)
    inputs = {text: digest for key, text in iter_texts(settings) if (digest := _hash_named_input(key, text))}
    inputs |= {f"{file} (imported by {text})": digest for text in inputs for file, digest in hash_imports(text).items()}

    # A report also shows what its runs logged, which may differ between two runs with the same model.
    fields = ("output", "finished") if stage.verb == "report" else ("output",)
    upstream = {name: {field: markers[name].get(field) for field in fields} for name in stage.upstream}
    return {
        "verb": stage.verb,
        "chosen": _list_choices(task),
        "settings": settings,
        "inputs": inputs,
        "upstream": upstream,
    }


def _replace_texts(value: Any, replace: Callable[[str], str]) -> Any:
    if isinstance(value, dict):
        return {key: _replace_texts(item, replace) for key, item in value.items()}
    if isinstance(value, list):
        return [_replace_texts(item, replace) for item in value]
    return replace(value) if isinstance(value, str) else value


def _hash_named_input(key: str, text: str) -> str | None:
    if is_labels(text):
        return pin_revision(text, get_revision(text) or "")
    return hash_input(text) if may_name_input(key, text) else None


def _list_choices(task: Task) -> Choices:
    stage = task.stage
    if task.resolved is None:
        return Choices(recipe=None, settings=sorted({stage.verb, *stage.settings}))
    options = stage.settings.keys() - task.resolved.overrides.keys()  # For example, the folds of a cross-validation.
    choices = task.resolved.choices
    return Choices(recipe=choices["recipe"], settings=sorted({*choices["settings"], *options}))


def explain_change(task: Task, marker: Marker, current: Marker) -> str | None:
    """Return how a stage has changed since its ``marker`` was written. ``current`` comes from `describe_stage`."""
    if marker.get("verb") != current["verb"]:
        return "it had another command"
    if marker.get("settings") is None:
        return compare_with_run(task) if task.stage.verb == "train" else "an earlier stage has run since"
    if changes := _find_changed_settings(task, marker, current):
        return describe_changes(changes)

    # These include the files that only a default names.
    changed = [name for name, digest in current["inputs"].items() if marker["inputs"].get(name, digest) != digest]
    if changed := changed or _list_new_uploads(task.stage):
        return f"the content of {', '.join(changed)} has changed"
    if changed := find_changed_keys(marker["upstream"], current["upstream"]):
        return f"the result of {', '.join(changed)} has changed"
    return None


def _list_new_uploads(stage: PipelineStage) -> list[str]:
    """Return the Hub data sets whose files differ from those of the revision that a stage's run has read."""
    entries = read_json(RunDirectory(stage.folder).manifest).get("inputs", {}) if stage.verb == "train" else {}
    revisions = {entry["path"]: entry["revision"] for entry in entries.values() if "revision" in entry}
    return [name for name, revision in revisions.items() if not is_labels(name) and has_new_upload(name, revision)]


def _find_changed_settings(task: Task, marker: Marker, current: Marker) -> list[Change]:
    def identify_by_content(each: Marker) -> dict[str, Any]:
        return _replace_texts(each["settings"], lambda text: each["inputs"].get(text, text))

    old, new = marker["settings"], current["settings"]
    keys = find_changed_keys(identify_by_content(marker), identify_by_content(current))
    differences = [Change(key, old.get(key), new.get(key)) for key in keys if old.get(key) != new.get(key)]
    before, now = marker["chosen"], current["chosen"]
    changes = select_chosen(differences, before, now)

    # A run that was resumed after a default had changed has kept its own value, which only its recipe shows.
    run = RunDirectory(task.stage.folder)
    added = [key for key in now["settings"] if not overlaps(key, before["settings"])]
    if added and before["recipe"] == now["recipe"] and task.resolved and run.recipe.is_file():
        in_run = find_differences(run.read_recipe(), follow_adapter(task.resolved))
        changes = [change for change in changes if not overlaps(change.key, added)]
        changes += [change for change in in_run if overlaps(change.key, added)]
    return changes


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
    if stage.verb == "result" and not _is_delivered(stage):
        return None
    if not files or not all(file.is_file() for file in required):
        return None
    return combine_hashes({file.name: file_sha256(file) for file in files})


def _is_delivered(stage: PipelineStage) -> bool:
    """Return whether the pipeline's folder still has the model that a `result` stage put there. Ctrl-C replaces it."""
    chosen, present = (read_json(folder / "summary.json") for folder in (stage.folder, stage.home))
    has_same_origin = all(chosen.get(key) == present.get(key) for key in ("model_stage", "repaired", "untrained"))
    return has_same_origin and (stage.home / "model").is_dir()


def is_intact(stage: PipelineStage, marker: Marker) -> bool:
    """Return whether a stage has finished, and still has the result that it had then."""
    output = marker.get("output")
    if not output or output == hash_output(stage):
        return bool(output)
    return stage.verb == "train" and matches_former_hash(output, stage.folder / "model")


def can_resume(task: Task, *, has_same_inputs: bool) -> bool:
    """Return whether an unfinished stage continues. A run decides that as it does outside a pipeline."""
    run = RunDirectory(task.stage.folder)
    if task.stage.verb == "train" and run.recipe.exists():
        return explain_refusal(task) is None
    if task.stage.verb == "cross_validate" and task.resolved is not None:
        plan = upgrade_plan(read_json(run.path / "plan.json"))
        return has_same_inputs and not ("recipe" in plan and find_changes(plan["recipe"], task.resolved, plan))
    return has_same_inputs


def explain_refusal(task: Task) -> str | None:
    """Return why the unfinished run in a stage's folder cannot continue, if it cannot."""
    from fairlead.run.loading.build import PythonInputs
    from fairlead.run.loading.manifest import fingerprint_inputs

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
    changed = list_changed_inputs(stored, current) + missing
    return f"the content of {', '.join(changed)} has changed" if changed else None


def compare_with_run(task: Task) -> str | None:
    """Return how a training stage differs from what the run in its folder has recorded, wherever that was made."""
    from fairlead.run.loading.build import PythonInputs
    from fairlead.run.loading.manifest import fingerprint_inputs

    assert task.resolved is not None
    run = RunDirectory(task.stage.folder)
    if not (manifest := run.read_manifest()):
        return "it has not begun"

    # New labels make a stage out of date, so their stored revision is not kept.
    stored: dict[str, Entry] = manifest.get("inputs", {})
    pinned = {key: entry for key, entry in stored.items() if not is_labels(entry["path"])}
    current = fingerprint_inputs(task.resolved.recipe, PythonInputs(), pinned)
    if changed := list_changed_inputs(stored, current):
        return f"the content of {', '.join(changed)} has changed"
    if edited := list_edited_functions(stored, current):
        return f"{', '.join(edited)} was edited"

    # Paths do not count, because the content has just been compared.
    compared = {key.partition(": ")[0] for key, entry in current.items() if key in stored and "sha256" in entry}
    changes = find_changes(run.read_recipe(), follow_adapter(task.resolved), manifest)
    changes = [change for change in changes if change.key not in compared and not is_within(change.key, "run")]
    return describe_changes(changes) or None

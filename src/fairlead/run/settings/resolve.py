"""Resolves a run's recipe from the user's settings, the adapter that it continues and the run that it resumes.

This module imports no torch, so that mistakes are reported immediately.
"""

from __future__ import annotations

import contextlib
import json
import os
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from fairlead.algorithms import get_settings_class
from fairlead.config import AdapterSection
from fairlead.config.automatic import AUTO, is_limit
from fairlead.config.files import parse_override, read_mapping
from fairlead.config.resolve import ResolvedRecipe, find_changed_keys, flatten, is_within, load_recipe, set_value
from fairlead.errors import ConfigError, RunError
from fairlead.results.diagnostics.callers import find_free_name
from fairlead.results.tracking import RunDirectory
from fairlead.results.tracking.moved import update_moved_paths
from fairlead.run.settings.identity import Change, describe_changes, find_changes, find_differences, list_free_values
from fairlead.run.settings.inherit import SIZE_DEPENDENT_RECIPE, inherit_settings
from fairlead.run.settings.input_hashes import has_same_content, identify_input
from fairlead.utils import messages


class RecipeChangedError(RunError):
    def __init__(self, path: Path, changes: list[Change]) -> None:
        super().__init__(f"{path} contains a run with other settings: {describe_changes(changes)}", _suggest_name(path))
        self.changes = changes


def resolve(
    source: str | Path | Mapping[str, Any], overrides: Sequence[str] | Mapping[str, Any] = ()
) -> ResolvedRecipe:
    """Load a recipe, apply ``overrides``, and adapt it to the starting model with `follow_adapter`."""
    source = upgrade_source(source)
    overrides = add_adapter_if_quantised(source, overrides)
    resolved = load_recipe(source, overrides, settings_of=get_settings_class)
    common = resolved.recipe.common
    if (common.environment_factory or common.agent) and (example := list_example_task(resolved)):
        resolved = load_recipe(source, {**_parse_overrides(overrides), **example}, settings_of=get_settings_class)
    return follow_adapter(resolved)


def upgrade_source(source: str | Path | Mapping[str, Any]) -> str | Path | Mapping[str, Any]:
    """If ``source`` is the recipe.yaml of a run, return it in today's form. Any other source is returned as it is."""
    if not isinstance(source, str | Path):
        return source
    run = RunDirectory(Path(source).parent)
    is_stored = Path(source) == run.recipe and os.path.isfile(run.recipe) and os.path.isfile(run.manifest)
    return _get_stored_source(run) if is_stored else source


def _get_stored_source(run: RunDirectory) -> Path | dict[str, Any]:
    """Return the file itself if it has today's form, so that errors can name its lines."""
    recipe = run.read_recipe()
    return run.recipe if recipe == read_mapping(run.recipe)[0] else recipe


def _parse_overrides(overrides: Sequence[str] | Mapping[str, Any]) -> Mapping[str, Any]:
    return overrides if isinstance(overrides, Mapping) else dict(map(parse_override, overrides))


def add_adapter_if_quantised(
    source: object, overrides: Sequence[str] | Mapping[str, Any]
) -> Sequence[str] | Mapping[str, Any]:
    """Quantised weights need an adapter whatever their size, and a recipe is validated before that size is known."""
    if source != SIZE_DEPENDENT_RECIPE:
        return overrides
    settings = _parse_overrides(overrides)
    is_quantised = any(key.startswith("model.quantize") and value for key, value in settings.items())
    if not is_quantised or any(key.startswith("model.adapter") for key in settings):
        return overrides
    return (
        {**overrides, "model.adapter": "lora"} if isinstance(overrides, Mapping) else [*overrides, "model.adapter=lora"]
    )


def list_example_task(resolved: ResolvedRecipe) -> dict[str, None]:
    """Return the overrides that remove a built-in recipe's own data and reward. An environment or an agent has
    its own.
    """
    values = {"data.path": resolved.recipe.data.path, f"{resolved.section}.reward": resolved.recipe.common.reward}

    def is_chosen(key: str) -> bool:
        """A mapping has an origin for each of its keys."""
        return any(resolved.is_chosen(each) for each in resolved.origins if is_within(each, key))

    return {key: None for key, value in values.items() if value is not None and not is_chosen(key)}


ADAPTER_SHAPE_SETTINGS = (
    "method",
    "rank",
    "alpha",
    "target_modules",
    "target_parameters",
    "layers",
    "last_n_layers",
    "modules_to_save",
)
"""The adapter settings that its weights depend on."""


def follow_adapter(resolved: ResolvedRecipe) -> ResolvedRecipe:
    """If ``model.path`` is an adapter, return the recipe with that adapter's settings, except those the user chose.

    Raises ConfigError if the user chose a different rank, alpha or method.
    """
    resolved = inherit_settings(resolved)
    section = resolved.recipe.model
    path = resolved.recipe.model.path
    folder = Path(path) / "model" if path and os.path.isdir(Path(path) / "model") else Path(path or "")
    if section.adapter is None or path is None or not os.path.isfile(folder / "adapter_config.json"):
        return resolved
    saved = _read_adapter_settings(folder)
    chosen = {key for key in section.adapter.model_fields_set if resolved.is_chosen(f"model.adapter.{key}")}
    if chosen & {"target_modules", "layers", "last_n_layers"}:
        chosen |= {"target_modules", "layers", "last_n_layers"}
    different = [key for key in ("method", "rank", "alpha") if getattr(section.adapter, key) != getattr(saved, key)]
    if conflicts := [key for key in different if key in chosen]:
        values = ", ".join(f"{key}={getattr(section.adapter, key)} (it has {getattr(saved, key)})" for key in conflicts)
        raise ConfigError(
            f"{path} is an adapter, which cannot continue with model.adapter.{values}",
            hint=f"leave {' and '.join(conflicts)} out of model.adapter to continue it as it is, or merge it and train "
            f"a new one on the result: fairlead merge {path} --out DIR, then model.path=DIR",
        )
    inherited = {key: getattr(saved, key) for key in ADAPTER_SHAPE_SETTINGS if key not in chosen}
    if all(getattr(section.adapter, key) == value for key, value in inherited.items()):
        return resolved
    model = section.model_copy(update={"adapter": section.adapter.model_copy(update=inherited)})
    origins = {f"model.adapter.{key}": path for key in inherited}
    return replace(
        resolved,
        recipe=resolved.recipe.model_copy(update={"model": model}),
        origins={**resolved.origins, **origins},
    )


def _read_adapter_settings(folder: Path) -> AdapterSection:
    """Read an adapter's settings from its run's recipe, where they are concise, or else from adapter_config.json."""
    run = RunDirectory(folder.parent)
    if run.recipe.is_file():
        with contextlib.suppress(ConfigError, RunError, ValueError):
            adapter = AdapterSection.model_validate(run.read_recipe()["model"]["adapter"])
            saved = json.loads((folder / "adapter_config.json").read_text("utf-8"))
            if saved.get("task_type") == "CAUSAL_LM" and saved.get("modules_to_save") and not adapter.modules_to_save:
                # The run added the output head because of an untrained end token.
                return adapter.model_copy(update={"modules_to_save": tuple(saved["modules_to_save"])})
            return adapter
    from fairlead.models.lora.saved import read_adapter_settings

    return read_adapter_settings(folder)


def locate_run(resolved: ResolvedRecipe, folder: Path | None = None) -> tuple[Path, ResolvedRecipe]:
    """Return the run's directory and the recipe to train there, which is the stored one if the run exists.

    Raises RunError if a different run has this name, or if this run is finished.
    """
    run = resolved.recipe.run
    path = folder or Path(run.directory) / (run.name or resolved.section)
    resolved = match_stored_recipe(path, resolved)
    refuse_finished(RunDirectory(path))
    return path, resolved


def match_stored_recipe(path: Path, resolved: ResolvedRecipe) -> ResolvedRecipe:
    """Return the recipe stored in ``path`` if it is the same run as ``resolved``.

    It takes the settings of ``resolved`` that cannot affect the result, and other paths with the same content. Without
    a stored recipe, return ``resolved``. Raises a RunError that names the differences if the user chose any others.
    """
    directory = RunDirectory(path)
    if not directory.recipe.is_file():
        return resolved
    try:
        update_moved_paths(directory)
        stored = _load_stored_recipe(directory)
    except ConfigError as error:
        message = f"{path} contains a run whose recipe cannot be read: {error.message}"
        raise RunError(message, _suggest_name(path)) from error

    settings = stored.as_dict()
    manifest = directory.read_manifest()
    changes = find_changes(settings, resolved, manifest)
    renamed = {change.key: change.new for change in changes if _is_renamed_input(manifest, change)}
    if others := [change for change in changes if change.key not in renamed]:
        raise RecipeChangedError(path, others)

    kept = [change for change in find_differences(settings, resolved) if change not in changes]
    if kept and not manifest and not directory.checkpoints.is_dir():
        # Nothing has been trained, and only the manifest could tell a changed default from a dropped override.
        return resolved

    if values := list_free_values(settings, resolved) | renamed:
        for key, value in values.items():
            set_value(settings, key, value)
        stored = load_recipe(settings, settings_of=get_settings_class)
    warnings = (*resolved.warnings, *_describe_kept_settings(kept, manifest))
    return replace(resolved, recipe=stored.recipe, warnings=tuple(dict.fromkeys(warnings)))


def _load_stored_recipe(directory: RunDirectory) -> ResolvedRecipe:
    return load_recipe(_get_stored_source(directory), settings_of=get_settings_class)


def _describe_kept_settings(kept: Sequence[Change], manifest: Mapping[str, Any]) -> list[str]:
    """Name the stored settings that a new run would not have, except for limits that the run has changed itself."""
    converted = manifest.get("upgrade", {}).get("fixed_settings", ())  # The notice of the upgrade covers these.
    named = [each for each in kept if each.key not in converted and not (is_limit(each.key) and each.old == AUTO)]
    values = ", ".join(f"{key}={json.dumps(old)}" for key, old, _ in named)
    return [f"the run keeps its stored settings where they differ from the defaults: {values}"] if named else []


def _is_renamed_input(manifest: Mapping[str, Any], change: Change) -> bool:
    if not change.key.startswith("data.") or not isinstance(change.new, str):
        return False
    old = manifest.get("inputs", {}).get(change.key, {})
    new = identify_input(change.new) if "sha256" in old else None
    return new is not None and has_same_content(old, new)


def store_changed_settings(directory: RunDirectory, resolved: ResolvedRecipe) -> None:
    """Write the settings that `match_stored_recipe` has let a resumed run change, and say which they are."""
    old = flatten(_load_stored_recipe(directory).as_dict())
    new = flatten(resolved.as_dict())
    if keys := [key for key in find_changed_keys(old, new) if key in new]:
        directory.write_text(directory.recipe.name, resolved.as_yaml())
        messages.log(f"the run continues with {', '.join(f'{key}={new[key]}' for key in keys)}")


def _suggest_name(path: Path) -> str:
    """Return the hint for a run name that is taken by a run of another recipe."""
    free = find_free_name(path)
    return f"set run.name={free} to start a new run, or resume the existing one with `fairlead resume {path}`"


def refuse_finished(directory: RunDirectory) -> None:
    """Raise RunError if the directory contains a finished run."""
    if not directory.summary.is_file() or not directory.model.is_dir():
        return
    if directory.read_json("summary.json").get("status") == "finished":
        raise RunError(
            f"{directory.path} already contains a finished run of this recipe",
            hint=f"choose another run.name, or remove {directory.path}",
        )

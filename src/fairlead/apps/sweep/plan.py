"""Validate a search space against a recipe before any trial runs, and store both in the sweep's folder."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Any

import yaml
from filelock import lock_descriptor

from fairlead.apps.pipeline.spec import require_inputs
from fairlead.apps.sweep.space import Space, read_space
from fairlead.config.files import find_file, list_builtin_files, parse_override, read_mapping
from fairlead.config.resolve import ResolvedRecipe, find_changed_keys, flatten, set_value
from fairlead.errors import ConfigError, RunError
from fairlead.results.tracking import RunDirectory
from fairlead.results.tracking.upgrade import upgrade_plan, upgrade_recipe
from fairlead.run.inputs.preflight import require_packages
from fairlead.run.settings.identity import find_changes, list_free_values
from fairlead.run.settings.input_hashes import Entry, identify_named_inputs, list_changed_inputs, list_edited_functions
from fairlead.run.settings.resolve import resolve
from fairlead.utils import messages

FORMAT_VERSION = 1
CHANGEABLE_ON_RESUME = ("trials", "max_failures")
"""The settings of a search space that may change when a sweep is resumed."""


@dataclass(frozen=True, slots=True)
class SweepPlan:
    """A validated sweep: the recipe, the search space and the output folder."""

    recipe: str
    """The recipe as the user gave it, either a file or a built-in name."""
    settings: tuple[str, ...]
    resolved: ResolvedRecipe
    """The recipe with the fixed settings applied, but without the searched parameters."""
    space: Space
    folder: Path

    @property
    def base(self) -> Path:
        """The path of the recipe file that every trial overrides. It is saved when the sweep first starts."""
        return self.folder / "base.yaml"

    def run(self, number: int) -> RunDirectory:
        return RunDirectory(self.folder / "trials" / f"{number:03d}")

    def as_dict(self) -> dict[str, Any]:
        space = self.space.as_dict()
        del space["trials"]
        return {"recipe": self.recipe, "folder": str(self.folder), "planned": self.num_trials, **space}

    @property
    def num_trials(self) -> int:
        return self.space.num_trials


def make_plan(recipe: str, space: Path, settings: Sequence[str] = (), out: Path | None = None) -> SweepPlan:
    """Validate a sweep and return its plan.

    Raises ConfigError if ``recipe`` is a pipeline or rejects a searched key or value, and DataError if an input file
    is missing.
    """
    _reject_pipeline(recipe)
    resolved = resolve(recipe, settings)
    search_space = read_space(space)
    run = resolved.recipe.run
    folder = out or Path(run.directory) / f"{run.name or resolved.section}-sweep"
    plan = SweepPlan(recipe, tuple(settings), resolved, search_space, folder)
    _check_values(plan, str(space))
    return plan


def _reject_pipeline(recipe: str) -> None:
    path = Path(recipe)
    if "stages" in read_mapping(path)[0] if path.is_file() else recipe in list_builtin_files("pipeline"):
        raise ConfigError(
            f"{recipe} is a pipeline, but a sweep needs a single recipe",
            hint="run the pipeline, then sweep one stage's recipe with model.path and data.path set to its inputs",
        )


def _check_values(plan: SweepPlan, location: str) -> None:
    """Check that the recipe accepts every choice and both ends of every range."""
    space = plan.space.space
    fixed = dict(map(parse_override, plan.settings))
    for key in space:
        if key.partition(".")[0] == "run":
            raise ConfigError(
                f"{location}: {key} cannot be searched, because a sweep names its own runs",
                hint="use --out FOLDER to choose the sweep's folder",
            )
        if key in fixed:
            raise ConfigError(
                f"{location}: {key} is also set on the command line",
                hint="remove it from either the command or the search space",
            )
    first = {key: parameter.samples[0] for key, parameter in space.items()}
    for key, parameter in space.items():
        for value in parameter.samples:
            try:
                resolved = resolve(plan.recipe, fixed | first | {key: value})
            except ConfigError as error:
                message = error.message.replace("(the given settings)", f"({location})")
                raise ConfigError(f"with {key}={json.dumps(value)}: {message}", error.hint) from error
            _check_inputs(resolved, plan.folder)


def _check_inputs(resolved: ResolvedRecipe, folder: Path) -> None:
    recipe = resolved.recipe
    for key, value in (("data.path", recipe.data.path), ("model.path", recipe.model.path or recipe.model.scratch)):
        if not value:
            raise ConfigError(f"{key} is required", hint=f"add {key}=... to the command")
    require_inputs(resolved.as_dict(), folder)
    require_packages(recipe)


# --- the folder ----------------------------------------------------------------------------------------------------


def acquire_lock(path: Path, *, wait: bool = False) -> IO[str] | None:
    """Open and lock a file. Return None if another process has the lock and ``wait`` is false.

    The lock is released when the file is closed or when the process exits for any reason.
    """
    try:
        file = path.open("a")
        if not lock_descriptor(file.fileno(), blocking=wait):
            file.close()
            return None
    except OSError as error:
        hint = "set --out to a folder on a file system that supports file locks"
        raise RunError(f"cannot lock {path}: {error.strerror}", hint) from error
    return file


def lock_sweep(folder: Path) -> IO[str]:
    """Wait for the sweep's exclusive lock and return the locked file, for use in a `with` statement."""
    file = acquire_lock(folder / ".lock", wait=True)
    assert file is not None
    return file


def save_plan(plan: SweepPlan) -> None:
    """Save the plan in its folder. Raises RunError if the folder contains a different sweep or unrelated files."""
    directory = RunDirectory(plan.folder)
    try:
        (plan.folder / "trials").mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise RunError(f"cannot create {plan.folder}: {error.strerror}", "choose a different --out") from error
    current = {
        "recipe": plan.resolved.as_dict(),
        "space": plan.space.as_dict(),
        "keys in order": list(plan.space.space),
    }
    del current["recipe"]["run"]
    inputs = identify_named_inputs(current["recipe"])
    with lock_sweep(plan.folder):
        if (plan.folder / "plan.json").is_file():
            stored = upgrade_plan(directory.read_json("plan.json"))
            _check_unchanged(stored, json.loads(json.dumps(current)), plan)
            _check_same_inputs(stored.get("inputs", {}), inputs, plan.folder)
            _update_base(directory, list_free_values(stored["recipe"], plan.resolved))
            return
        unrelated = {path.name for path in plan.folder.iterdir() if path.name[0] != "."} - {"base.yaml", "trials"}
        if unrelated:
            raise RunError(
                f"{plan.folder} contains files that do not belong to a sweep: {min(unrelated)}",
                "choose a different --out",
            )
        base, _ = read_mapping(find_file(plan.recipe))
        base = upgrade_recipe(base)  # The file may be the recipe.yaml of a run.
        for key, value in map(parse_override, plan.settings):
            set_value(base, key, value)
        resolved = flatten(plan.resolved.as_dict())
        for key, value in flatten(base).items():
            if value == "auto":  # Another setting of the command may have switched it off.
                set_value(base, key, resolved.get(key, value))
        if plan.resolved.recipe.model.adapter is not None:  # The adapter may have been inherited from model.path.
            set_value(base, "model.adapter", plan.resolved.recipe.model.adapter.model_dump(mode="json"))
        directory.write_text("base.yaml", yaml.safe_dump(base, sort_keys=False, allow_unicode=True))
        directory.write_json(
            "plan.json",
            {"format_version": FORMAT_VERSION, **current, "chosen": plan.resolved.choices, "inputs": inputs},
        )


def _check_same_inputs(stored: Mapping[str, Entry], inputs: Mapping[str, Entry], folder: Path) -> None:
    """Trials that have read different data cannot be compared."""
    if changed := list_changed_inputs(stored, inputs):
        raise RunError(
            f"{folder} contains a sweep that was started with different content of {', '.join(changed)}",
            "restore the old content, or choose a different --out",
        )
    for name in list_edited_functions(stored, inputs):
        messages.warn(f"warning: {name} was edited after the sweep began, so later trials use other code")


def _update_base(directory: RunDirectory, free_values: Mapping[str, Any]) -> None:
    """Write the recipe of the remaining trials in today's form, with the settings that may change on resuming."""
    stored, _ = read_mapping(directory.path / "base.yaml")
    base = upgrade_recipe(stored)
    for key, value in free_values.items():
        set_value(base, key, value)
    if base != stored:
        directory.write_text("base.yaml", yaml.safe_dump(base, sort_keys=False, allow_unicode=True))


def _check_unchanged(stored: Mapping[str, Any], current: Mapping[str, Any], plan: SweepPlan) -> None:
    old, new = (flatten({name: each.get(name) for name in ("space", "keys in order")}) for each in (stored, current))
    changeable = {f"space.{key}" for key in CHANGEABLE_ON_RESUME}
    changed = [
        f"  recipe.{key}: {json.dumps(before)} before, {json.dumps(now)} now"
        for key, before, now in find_changes(stored["recipe"], plan.resolved, stored)
    ]
    changed += [
        f"  {key}: {_format_value(old, key)} before, {_format_value(new, key)} now"
        for key in find_changed_keys(old, new)
        if key not in changeable
    ]
    if changed:
        folder = plan.folder
        lines = changed[:8]
        if len(changed) > 8:
            lines.append(f"  and {len(changed) - 8} more")
        raise RunError(
            "\n".join([f"{folder} contains a sweep with a different recipe or search space:", *lines]),
            f"choose a different --out, or remove {folder}; only {' and '.join(CHANGEABLE_ON_RESUME)} may be changed",
        )


def _format_value(settings: Mapping[str, Any], key: str) -> str:
    return json.dumps(settings[key]) if key in settings else "not set"

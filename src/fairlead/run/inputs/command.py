"""Tells the user how to start a run again, or to check or salvage it, in the way in which they started it."""

from __future__ import annotations

import json
import os
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Literal

from fairlead.config.files import parse_override
from fairlead.config.resolve import RECIPES, ResolvedRecipe
from fairlead.errors import ConfigError
from fairlead.results.diagnostics.callers import format_for_trl
from fairlead.results.tracking import RunDirectory
from fairlead.results.tracking.run_directory import IN_MEMORY
from fairlead.run.inputs.data import PythonInputs
from fairlead.run.settings.resolve import find_free_name
from fairlead.utils import system

LOAD_IN_4_BITS = (
    'load the model with quantization_config=BitsAndBytesConfig(load_in_4bit=True, bnb_4bit_quant_type="nf4")'
)


def describe_restart(
    resolved: ResolvedRecipe, inputs: PythonInputs, folder: Path, settings: Sequence[str], launcher: str = ""
) -> str:
    """Return the end of a hint: the whole command or, for a run on Python objects, what to change in the call.

    ``launcher`` is a torchrun command that the run has not used so far.
    """
    changes = dict(map(parse_override, settings))
    actions = [f"start the script with `{launcher}`"] if launcher else []
    if inputs.model is not None and changes.pop("model.quantize", None):
        actions.append(LOAD_IN_4_BITS)
    if inputs.splits:
        return ":\n  " + ", and ".join([*actions, *_describe_for_trl(resolved.section, changes)])
    if (folder / "manifest.json").is_file():  # The failed run may keep its folder, which other settings cannot use.
        changes["run.name"] = find_free_name(folder)
    overrides = {key: value for key, value in resolved.overrides.items() if key not in changes} | changes
    source = Path(resolved.origins.get("algorithm", "").rpartition(":")[0])
    objects = (inputs.model, inputs.tokenizer, inputs.data, inputs.eval_data, *inputs.objects.values())
    if any(each is not None for each in objects) or not source.is_file():
        if changes:
            actions.append(f"add {changes} to the settings")
        return ":\n  " + ", and ".join(actions)
    name = source.relative_to(RECIPES).with_suffix("").as_posix() if source.is_relative_to(RECIPES) else str(source)
    arguments = [name, *(f"{key}={format_value(value)}" for key, value in overrides.items())]
    launcher = launcher or _describe_present_launcher()
    program = f"{launcher} -m fairlead" if launcher else "fairlead"
    return f":\n  {program} train {' '.join(map(system.quote, arguments))}"


def describe_follow_up(verb: Literal["check", "salvage"], directory: RunDirectory) -> str:
    """Return the command that loads a finished run again or, for a run on Python objects, the call."""
    inputs = directory.read_json("manifest.json").get("inputs", {}) if directory.manifest.is_file() else {}
    if names := [name for name, entry in inputs.items() if entry.get("path") == IN_MEMORY]:
        arguments = ", ".join(f"{name}={name.upper()}" for name in names)
        return f"fairlead.{verb}({json.dumps(str(directory.path), ensure_ascii=False)}, {arguments})"
    launcher = _describe_present_launcher()
    program = f"{launcher} -m fairlead" if launcher else "fairlead"
    return f"{program} {verb} {system.quote(str(directory.path))}"


def _describe_present_launcher() -> str:
    size = os.environ.get("WORLD_SIZE", "1")
    if size == "1":
        return ""
    is_one_machine = os.environ.get("LOCAL_WORLD_SIZE", size) == size
    return f"torchrun --nproc-per-node {size}" if is_one_machine else "torchrun YOUR_OPTIONS"


def _describe_for_trl(section: str, changes: dict[str, Any]) -> list[str]:
    actions: list[str] = []
    if new_tokens := changes.get(f"{section}.max_new_tokens"):  # TRL's online trainers have no limit for prompts.
        actions.append(f"remove prompts of more than {changes.pop('data.max_length') - new_tokens} tokens")
    return [*actions, f"pass {format_for_trl(changes)}"] if changes else actions


def format_value(value: Any) -> str:
    """Write a value so that the command line reads it back unchanged."""
    if isinstance(value, str):
        with suppress(ConfigError):
            if parse_override(f"key={value}")[1] == value:
                return value
    return json.dumps(value, ensure_ascii=False)

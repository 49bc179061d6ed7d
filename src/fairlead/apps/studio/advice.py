"""Turns the advice of a verdict or an alarm into commands that a button can start."""

from __future__ import annotations

import re
import shlex
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from fairlead.apps.studio.launching import format_arguments, locate, start_run
from fairlead.apps.studio.run_files import find_project, find_trained_stage, iter_rows, read_json, read_recipe
from fairlead.apps.studio.workspace import RUN_JOB, Workspace
from fairlead.config.files import read_mapping
from fairlead.errors import ConfigError, FairleadError
from fairlead.results.diagnostics.callers import format_fix
from fairlead.results.diagnostics.outcome import read_verdict
from fairlead.results.diagnostics.remedies import RunSettings
from fairlead.results.diagnostics.runs import as_mapping, read_run
from fairlead.results.report.alarm_rows import get_alarm_details, get_alarm_title
from fairlead.results.tracking.run_directory import IN_MEMORY
from fairlead.utils import system

_NEW_RUN_VERBS = ("train", "align")
_PLACEHOLDER = re.compile(r"[\w.]+=[A-Z]+(_[A-Z]+)+(\.\w+)?")
"""A setting for which the user has to supply something, such as `data.eval_path=MORE_ROWS.jsonl`."""


@dataclass(frozen=True, slots=True)
class Advice:
    title: str
    arguments: Sequence[str]
    """The command. If it starts a new run, it lacks that run's location."""
    changes: Sequence[str] = ()
    """The settings in which the new run differs."""


def list_advice(run: Path) -> dict[str, Advice]:
    """Return what a button can do for a run, by the part of its verdict or the alarm that advises it."""
    stage = find_trained_stage(run)
    verdict = read_verdict(run)
    advice: dict[str, Advice] = {}
    if verdict.full_check:
        advice["full_check"] = Advice("Check the responses to all prompts", ["check", str(run)])
    if verdict.salvage:
        advice["salvage"] = Advice("Search the checkpoints for a better model", ["salvage", str(run)])

    inputs = as_mapping(read_json(run / "manifest.json").get("inputs")).values()
    if any(as_mapping(entry).get("path") == IN_MEMORY for entry in inputs):  # A command cannot load those.
        return advice

    with suppress(ValueError):  # The advice may be a sentence.
        match system.split_command(verdict.next):
            case words if any(map(_PLACEHOLDER.fullmatch, words)):
                pass
            case ["fairlead", "train", recipe, *settings] if Path(recipe).name == "recipe.yaml":
                changes = _drop_location(settings)
                advice["next"] = Advice(
                    "Start the suggested run", ["train", str(stage / "recipe.yaml"), *changes], changes
                )
            case ["fairlead", "align", *settings]:
                advice["next"] = Advice("Start the suggested run", ["align", *_drop_location(settings)])
            case _:
                pass
    if verdict.limit:
        with suppress(FairleadError):
            changes = format_fix(RunSettings.of(read_run(stage)).speed_up())
            advice["limit"] = Advice("Train again and move further", _repeat_with(stage, changes), changes)
    for alarm in iter_rows(run / "alarms.jsonl"):
        if changes := shlex.split(get_alarm_details(alarm)["fix"]):
            advice[f"alarm {get_alarm_title(alarm)}"] = Advice(
                "Train again with this fix", _repeat_with(stage, changes), changes
            )
    return advice


def _drop_location(settings: Sequence[str]) -> list[str]:
    return [setting for setting in settings if not setting.startswith("run.")]


def _repeat_with(stage: Path, changes: Sequence[str]) -> list[str]:
    """Return the command that repeats a run with changes. If it is a stage of `align`, all of that is repeated."""
    file = stage.parent / "pipeline.yaml"
    if file.is_file() and (settings := as_mapping(read_mapping(file)[0].get("about")).get("settings")):
        own = [each if each.startswith(f"{stage.name}.") else f"{stage.name}.{each}" for each in changes]
        return ["align", *_drop_location(format_arguments(settings)), *own]
    return ["train", str(stage / "recipe.yaml"), *changes]


def follow_advice(workspace: Workspace, name: str, key: str) -> str:
    """Start what `list_advice` has under ``key``. Return the name of the run that then works."""
    run = workspace.find_run(name)
    whole = workspace.find_whole_name(name)
    if (advice := list_advice(run).get(key)) is None:
        raise ConfigError(f"{name} no longer has this advice", hint="reload the page")

    verb = advice.arguments[0]
    if verb not in _NEW_RUN_VERBS:
        workspace.jobs.start(RUN_JOB, whole, [advice.arguments], directory=find_project(run))
        return whole

    recipe = read_recipe(run)
    new_name = workspace.pick_name(whole.replace("/", "-").replace(" ", "-")[:70])
    about = {"algorithm": "pipeline" if verb == "align" else recipe.get("algorithm", "")}
    about["model"] = as_mapping(recipe.get("model")).get("path")
    start_run(workspace, new_name, [*advice.arguments, *locate(workspace, new_name)], find_project(run), **about)
    return new_name

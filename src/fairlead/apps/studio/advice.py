"""Turns the advice of a verdict or an alarm into commands that a button can start."""

from __future__ import annotations

import re
import shlex
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from fairlead.apps.studio.launching import start_run
from fairlead.apps.studio.run_files import find_project, find_trained_stage, iter_rows
from fairlead.apps.studio.run_list import summarise_whole
from fairlead.apps.studio.workspace import RUN_JOB, Workspace
from fairlead.config.files import parse_override
from fairlead.errors import ConfigError, FairleadError
from fairlead.results.diagnostics.callers import Caller, Command, format_fix
from fairlead.results.diagnostics.outcome import Result, read_verdict
from fairlead.results.diagnostics.remedies import RunSettings, needs_python
from fairlead.results.diagnostics.runs import read_run
from fairlead.results.report.alarm_rows import get_alarm_details, get_alarm_title
from fairlead.results.report.run_files import read_json, read_recipe
from fairlead.utils import system

_PLACEHOLDER = re.compile(r"[\w.-]+=[A-Z]+(_[A-Z]+)+(\.\w+)?")
"""A setting for which the user has to supply something, such as `data.eval_path=MORE_ROWS.jsonl`."""
_LOCATION_KEYS = ("name", "directory", "run.name", "run.directory")


@dataclass(frozen=True, slots=True)
class Advice:
    title: str
    command: Command | Sequence[str]
    """The command of a new run, or the arguments of one that works on this run."""

    @property
    def changes(self) -> list[str]:
        """The settings in which the new run differs."""
        return format_fix(self.command.changes) if isinstance(self.command, Command) else []


def list_advice(run: Path) -> dict[str, Advice]:
    """Return what a button can do for a run, by the part of its verdict or the alarm that advises it."""
    verdict = read_verdict(run)
    advice: dict[str, Advice] = {}
    if verdict.full_check:
        advice["full_check"] = Advice("Check the responses to all prompts", ["check", str(run)])
    if verdict.salvage:
        advice["salvage"] = Advice("Search the checkpoints for a better model", ["salvage", str(run)])

    stage = find_trained_stage(run)
    caller = Caller(stage)
    manifest = read_json(run / "manifest.json")

    def offer(key: str, title: str, command: Command | None) -> None:
        if command is None or needs_python(manifest, command):
            return
        if not any(map(_PLACEHOLDER.fullmatch, format_fix(command.changes))):
            advice[key] = Advice(title, command)

    with suppress(ValueError, FairleadError):  # The advice may be a sentence.
        offer("next", "Start the suggested run", _read_suggestion(verdict.next, caller))
    if verdict.limit:
        with suppress(FairleadError):
            offer("limit", "Train again and move further", caller.repeat(RunSettings.of(read_run(stage)).speed_up()))
    if verdict.result is Result.SPECIALISED:
        with suppress(FairleadError):
            offer("retain", "Train again and keep more skills", caller.repeat(RunSettings.of(read_run(stage)).retain()))
    for alarm in iter_rows(run / "alarms.jsonl"):
        with suppress(FairleadError):
            if fix := _parse_settings(shlex.split(get_alarm_details(alarm)["fix"])):
                offer(f"alarm {get_alarm_title(alarm)}", "Train again with this fix", caller.repeat(fix))
    return advice


def _read_suggestion(text: str, caller: Caller) -> Command | None:
    """Return the command in a verdict, for the place where the run is now. Return None if it starts no run."""
    match system.split_command(text):
        # Version 0.6 suggested this for a stage too, which is now repeated with its pipeline.
        case ["fairlead", "train", recipe, *settings] if Path(recipe).name == "recipe.yaml":
            return caller.repeat(_parse_settings(settings))
        case ["fairlead", "pipeline", _, *settings] if (command := caller.repeat({})).verb == "pipeline":
            return replace(command, changes=_parse_settings(settings))
        case ["fairlead", "align", *settings] if (command := caller.repeat({})).verb == "align":
            values = _parse_settings(settings)
            kept = {key: value for key, value in values.items() if (key, value) in command.kept.items()}
            return replace(command, kept=kept, changes={key: values[key] for key in values if key not in kept})
        case _:
            return None


def _parse_settings(settings: Sequence[str]) -> Mapping[str, Any]:
    """The studio chooses the location of a new run itself."""
    return {key: value for key, value in map(parse_override, settings) if key not in _LOCATION_KEYS}


def follow_advice(workspace: Workspace, name: str, key: str) -> str:
    """Start what `list_advice` has under ``key``. Return the name of the run that then works."""
    run = workspace.find_run(name)
    whole = workspace.find_whole_name(name)
    if (advice := list_advice(run).get(key)) is None:
        raise ConfigError(f"{name} no longer has this advice", hint="reload the page")

    command = advice.command
    if not isinstance(command, Command):
        workspace.jobs.start(RUN_JOB, whole, [command], directory=find_project(run))
        return whole

    recipe = read_recipe(run)
    new_name = workspace.pick_name(whole.replace("/", "-").replace(" ", "-")[:70])
    about = {"algorithm": recipe.get("algorithm", "") if command.verb == "train" else "pipeline"}
    about["model"] = summarise_whole(workspace, whole)["base_model"]
    location = format_fix(command.locate(directory=str(workspace.folder), name=new_name))
    start_run(workspace, new_name, [*command.list_arguments(), *location], find_project(run), **about)
    return new_name

"""Builds the commands of new runs from the studio's forms, starts them, and estimates their time."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from fairlead.apps.studio.data_files import DataChoice
from fairlead.apps.studio.jobs import find_process
from fairlead.apps.studio.routing import Fields
from fairlead.apps.studio.workspace import RUN_JOB, Workspace, split_settings
from fairlead.config.files import parse_override
from fairlead.data.sources import read_source
from fairlead.data.sources.labels import PREFIX, WRITTEN
from fairlead.errors import ConfigError
from fairlead.run.inputs.command import format_value
from fairlead.utils import system

TRAINABLE_ALGORITHMS = ("dpo", "reward", "simpo", "sft")
"""The algorithms that can be trained on labels from the page."""
ESTIMATE_JOB = ("estimate", "the estimate of the time")
"""There is only one, because it loads a model."""


def start_run(
    workspace: Workspace, name: str, arguments: Sequence[str], directory: Path | None = None, **about: Any
) -> None:
    """Start a new run. ``about`` has the `algorithm`, `model` and `task` that the list shows until it has a folder."""
    with workspace.jobs.lock:
        workspace.check_run_name(name)
        workspace.jobs.forget(*ESTIMATE_JOB)  # The run needs its memory.
        workspace.jobs.start(RUN_JOB, name, [arguments], directory=directory, **about)


def format_arguments(values: Mapping[str, Any]) -> list[str]:
    return [f"{key}={format_value(value)}" for key, value in values.items()]


def locate(workspace: Workspace, name: str) -> list[str]:
    return format_arguments({"run.directory": str(workspace.folder), "run.name": name})


def _read_form(workspace: Workspace, body: Fields, default_name: str) -> tuple[str, list[str]]:
    """Return the name of a new run and its other settings. Advice that is pasted there may have a `run.name`."""
    name = (body.get("name") or "").strip()
    settings: list[str] = []
    for setting in split_settings(body.get("settings")):
        key = parse_override(setting)[0]
        if key == "run.name":
            name = name or setting.partition("=")[2]
        elif key.partition(".")[0] == "run":
            raise ConfigError(f"the studio starts runs only in its own folder, got {setting}", hint="remove it")
        else:
            settings.append(setting)
    name = name or workspace.pick_name(default_name)
    workspace.check_run_name(name)
    return name, settings


def train_on_labels(workspace: Workspace, body: Fields) -> dict[str, Any]:
    """Return the command that trains on a task's labels, and run it if the request sets `start`."""
    algorithm = body["stage"]
    if algorithm not in TRAINABLE_ALGORITHMS:
        hint = f"choose one of {', '.join(TRAINABLE_ALGORITHMS)}"
        raise ConfigError(f"cannot train {algorithm!r} on labels", hint)
    task = workspace.labels.find_task(body["task"])
    source = f"{PREFIX}{workspace.folder}/{task}"
    read_source(source, prefer=(WRITTEN,) if algorithm == "sft" else ())  # Raises if there are no usable labels.
    model = (workspace.resolve_model if algorithm == "reward" else workspace.resolve_policy)(body["model"])
    name, settings = _read_form(workspace, body, f"{algorithm}-{task[:60]}")

    inputs = format_arguments({"model.path": model, "data.path": source})
    _check_recipe(algorithm, [*inputs, *settings])
    arguments = ["train", algorithm, *inputs, *locate(workspace, name), *settings]
    if body.get("start"):
        start_run(workspace, name, arguments, algorithm=algorithm, model=model, task=task)
    return {"name": name, "command": system.join_command(["fairlead", *arguments])}


def _check_recipe(algorithm: str, settings: Sequence[str]) -> None:
    from fairlead.algorithms import get_settings_class
    from fairlead.config.resolve import load_recipe
    from fairlead.run.inputs.preflight import require_local_models
    from fairlead.run.settings.resolve import add_adapter_if_quantised

    values = add_adapter_if_quantised(algorithm, dict(map(parse_override, settings)))
    require_local_models(load_recipe(algorithm, values, settings_of=get_settings_class).recipe)


def align(workspace: Workspace, body: Fields) -> dict[str, Any]:
    """Return the plan for a model and a file, and run it if the request sets `start`."""
    from fairlead.apps.align.run import plan_alignment
    from fairlead.apps.align.show import describe_plan

    name, settings = _read_align_form(workspace, body)
    arguments = ["align", *settings, *locate(workspace, name)]
    plan = describe_plan(plan_alignment(dict(map(parse_override, arguments[1:]))))
    if body.get("start"):
        start_run(workspace, name, arguments, algorithm="pipeline", model=plan["model"])
    texts = {"data": workspace.shorten(plan["data"]), "notes": list(map(workspace.shorten, plan["notes"]))}
    return plan | texts | {"name": name, "command": system.join_command(["fairlead", *arguments])}


def _read_align_form(workspace: Workspace, body: Fields) -> tuple[str, list[str]]:
    name, extra = _read_form(workspace, body, "align")
    if not (data := DataChoice.parse(body)).path:
        raise ConfigError("the run has no data", hint="upload a file or enter its path")
    values = {"model.path": workspace.resolve_policy(body["model"]), "data.path": data.path, **data.list_settings()}
    if body.get("method"):
        values["method"] = body["method"]
    return name, [*format_arguments(values), *extra]


def start_estimate(workspace: Workspace, body: Fields) -> dict[str, Any]:
    """Time the model on the data, by starting the same run in a scratch folder and ending it before its first step."""
    settings = _read_align_form(workspace, body)[1]
    jobs = workspace.jobs
    with jobs.lock:
        is_starting = any(job.is_running for job in jobs.read_all(RUN_JOB).values())
        if is_starting or any(find_process(lock.parent) for lock in workspace.folder.glob("*/.lock")):
            raise ConfigError("the time is not estimated while a run trains, because that could take its memory")

        jobs.forget(*ESTIMATE_JOB)
        scratch = {"run.directory": str(jobs.locate(*ESTIMATE_JOB)), "tracking.console": True, "tracking.report_to": []}
        jobs.start(*ESTIMATE_JOB, [["align", *settings, *format_arguments(scratch)]], is_estimate=True, id=body["id"])
    return read_estimate(workspace, body)


def read_estimate(workspace: Workspace, fields: Fields) -> dict[str, Any]:
    """Return the state of the estimate with the request's `id`. That of another window may have replaced it."""
    job = workspace.jobs.read(*ESTIMATE_JOB)
    if job is None or job.request.get("id") != fields["id"]:
        return {"status": "stopped", "lines": [], "error": None}
    return {"status": job.status, "lines": job.lines, "error": job.error and workspace.shorten(job.error)}

"""The feedback loop of a labelling task: train on all its labels, then compare the new model with the previous one.

A round is an ordinary pipeline, so it is stopped and resumed like any run, also in a terminal. Every round starts again
from the first model. Keeping all pairs and restarting does better than continuing the policy on the newest pairs (Wolf
et al. 2025, "Reward Model Overoptimisation in Iterated RLHF").
"""

from __future__ import annotations

import itertools
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import yaml

from fairlead.apps.pipeline import plan as validate_pipeline
from fairlead.apps.pipeline.markers import read_marker
from fairlead.apps.pipeline.spec import escape_references
from fairlead.apps.studio.data_files import DataChoice, load_prompts
from fairlead.apps.studio.jobs import find_process
from fairlead.apps.studio.run_files import read_start_time
from fairlead.apps.studio.task_jobs import add_responses
from fairlead.apps.studio.wins import measure_wins
from fairlead.apps.studio.workspace import CHAT_TASK, RUN_JOB, Workspace
from fairlead.config.files import parse_override
from fairlead.data.sources import get_revision, pin_revision, read_source, write_jsonl
from fairlead.data.sources.labels import PREFIX, SKIP, Label
from fairlead.data.splitting.heldout import prompt_key
from fairlead.errors import ConfigError, FairleadError
from fairlead.results.diagnostics.outcome import read_verdict
from fairlead.results.tracking import RunDirectory
from fairlead.results.tracking.results import get_run_folder
from fairlead.types import Prompt

DEFAULT_GENERATION = ("data.limit=100", "max_new_tokens=256", "temperature=0.7")
"""The sampling settings of a task whose responses were all uploaded."""
SAMPLING_STAGES = ("old-responses", "new-responses")
_READING_OPTIONS = ("format", "columns", "ignore_columns", "labels")


def start_round(workspace: Workspace, task: str, start: str, settings: Sequence[str] = ()) -> str:
    """Start DPO on all labels, followed by new comparisons for the task. Return the name of the new run.

    ``start`` is the model to train, and ``settings`` are those of the training. If this raises, nothing has changed.
    """
    labels = workspace.labels
    source = f"{PREFIX}{workspace.folder}/{task}"
    if (counts := labels.count(task))["labels"] and not counts["preferences"]:
        raise ConfigError(
            f'every label of {task} is "Equally good" or "Both bad", so DPO has nothing to learn from',
            hint="label some comparisons in which one response is better",
        )
    read_source(source)  # This raises an error if there are no labels.
    training = {"train": "dpo", "model.path": workspace.resolve_policy(start)}
    training["data.path"] = pin_revision(source, get_revision(source) or "")  # Later labels must not restart it.

    with workspace.jobs.lock:
        for name in labels.read_note(task, "awaited", {}):
            if workspace.jobs.is_running(RUN_JOB, name) or find_process(workspace.folder / name):
                raise ConfigError(f"the round {name} is still running", hint="wait for it to finish, or stop it")

        # After a restore, the runs of earlier rounds may be missing. Their names still stand for their responses.
        rounds: list[str] = labels.read_note(task, "rounds", [])
        numbered = (f"{task}-round-{number}" for number in itertools.count(len(rounds) + 1))
        name = next(each for each in numbered if each not in rounds and workspace.pick_name(each) == each)
        finished = [each for each in rounds if RunDirectory(workspace.folder / each).model.is_dir()]
        previous = next((each for each in reversed(finished) if read_verdict(workspace.folder / each).is_usable), start)

        prompts, generation = _choose_prompts(workspace, task)
        write_jsonl(file := workspace.samples_folder / f"{name}-prompts.jsonl", [{"prompt": each} for each in prompts])
        sampling = {"prompts": str(file), "seed": int(time.time()), **generation}
        stages = {
            "dpo": training | dict(map(parse_override, settings)),
            SAMPLING_STAGES[0]: {"generate": workspace.resolve_model(previous), **sampling},
            SAMPLING_STAGES[1]: {"generate": "${dpo}", **sampling},
            "result": {"result": ["dpo"]},
        }
        pipeline = {"name": name, "directory": str(workspace.folder), "stages": escape_references(stages, ["dpo"])}
        validate_pipeline(pipeline)

        with labels.transaction():
            labels.write_note(task, "start", start)
            labels.write_note(task, "rounds", [*rounds, name])
            labels.write_note(task, "awaited", labels.read_note(task, "awaited", {}) | {name: previous})
        folder = workspace.folder / name
        RunDirectory(folder).write_text("pipeline.yaml", yaml.safe_dump(pipeline, sort_keys=False, allow_unicode=True))
        workspace.jobs.start(RUN_JOB, name, [["resume", str(folder)]])
    return name


def collect_rounds(workspace: Workspace, task: str) -> dict[str, str]:
    """Add the comparisons of each round whose responses are complete, whichever process has finished it.

    Return the error of each round whose responses cannot be read. It must not keep anyone from labelling.
    """
    labels = workspace.labels
    errors: dict[str, str] = {}
    for name in labels.read_note(task, "awaited", {}):
        folder = workspace.folder / name
        if not all(read_marker(folder / stage).get("output") for stage in SAMPLING_STAGES):
            continue
        try:
            with labels.transaction():
                awaited = labels.read_note(task, "awaited", {})
                if name in awaited:  # Otherwise, another request was faster.
                    files = [str(folder / f"{stage}.jsonl") for stage in SAMPLING_STAGES]
                    add_responses(workspace, task, files, [awaited.pop(name), name])
                    labels.write_note(task, "awaited", awaited)
        except FairleadError as error:
            errors[name] = str(error)
    return errors


def keep_earlier_prompts(workspace: Workspace) -> None:
    """Copy prompts into the database for tasks of version 0.5, which only noted the path of their file."""
    labels = workspace.labels
    for task in labels.read_guidelines():
        file, settings = labels.read_note(task, "generation", (None, ()))
        with suppress(FairleadError):  # If the file is gone, the form of the next round takes another.
            if file is not None and Path(file).exists():
                labels.add_prompts(task, load_prompts(DataChoice(file), **get_reading_options(settings))[0])
                labels.write_note(task, "generation", [None, settings])


def get_reading_options(settings: Sequence[str]) -> dict[str, Any]:
    """Return the settings that say how a file of prompts is read, as arguments of `load_records`."""
    values = _parse_settings(settings)
    return {name: values[f"data.{name}"] for name in _READING_OPTIONS if f"data.{name}" in values}


def _parse_settings(settings: Sequence[str]) -> dict[str, Any]:
    return dict(parse_override(each) for each in settings if "=" in each)


def split_prompts(workspace: Workspace, task: str) -> tuple[list[Any], list[Any]]:
    """Return the prompts that a task has not used yet, and those that it has."""
    labels = workspace.labels
    rows = [*labels.read_comparisons(task).values(), *labels.read_note(task, "identical", [])]
    used = {prompt_key(Prompt(prompt)): prompt for prompt, _ in rows}
    return [each for each in labels.read_prompts(task) if prompt_key(Prompt(each)) not in used], list(used.values())


def read_generation(workspace: Workspace, task: str) -> list[str]:
    """Return the sampling settings of a task, for prompts that the studio has already read."""
    return remove_reading_options(workspace.labels.read_note(task, "generation", (None, DEFAULT_GENERATION))[1])


def remove_reading_options(settings: Sequence[str]) -> list[str]:
    keys = [f"data.{name}" for name in _READING_OPTIONS]
    return [each for each in settings if each.partition("=")[0] not in keys]


def _choose_prompts(workspace: Workspace, task: str) -> tuple[list[Any], Mapping[str, Any]]:
    """Return the prompts of a round, and its sampling settings. Prompts are used again only if no other is left."""
    settings = _parse_settings(read_generation(workspace, task))
    unused, used = split_prompts(workspace, task)
    limit = settings.pop("data.limit", None)
    return (unused or used)[:limit], settings


def dismiss_round(workspace: Workspace, task: str, name: str) -> None:
    """Hide an unfinished round from the pages of its task. If it is resumed, its comparisons are still added."""
    workspace.labels.write_note(task, "dismissed", [*workspace.labels.read_note(task, "dismissed", []), name])


def list_standings(workspace: Workspace, task: str) -> list[dict[str, Any]]:
    """Return the result of `measure_wins`. A model whose own verdict is bad has that as its result."""
    labels = workspace.labels
    rounds = labels.read_note(task, "rounds", [])

    identical = labels.read_note(task, "identical", [])
    get_age = _order_models(workspace, rounds, labels.read_note(task, "start", ""))
    standings = measure_wins(_read_blind_labels(workspace, task), labels.read_comparisons(task), identical, get_age)
    for standing in standings:
        standing["round"] = standing["new"] if standing["new"] in rounds else None
        if not (verdict := read_verdict(workspace.resolve_model(standing["new"]))).is_usable:
            standing |= {"result": verdict.title, "cause": verdict.cause}
    return standings


def _read_blind_labels(workspace: Workspace, task: str) -> list[Label]:
    """Return a task's labels. Those whose author may have known the models are turned into skips.

    Chat reveals the models after a choice, so only the first one is blind. Up to version 0.6, it always showed the
    first model first. It stored no duration then, which tells those choices apart.
    """
    labels = workspace.labels.read_labels(task)
    if task != workspace.labels.find_present_name(CHAT_TASK):
        return labels

    first = workspace.labels.list_first_actions(task)
    return [
        label
        if label.action.id in first and label.seconds is not None
        else replace(label, action=label.action._replace(choice=SKIP))
        for label in labels
    ]


def _order_models(workspace: Workspace, rounds: Sequence[str], start: str) -> Callable[[str], tuple[float, int]]:
    """Return a key that sorts models by the time in their manifests. A model that is no run is the oldest.

    Rounds keep the order in which the task has noted them, even if their runs are gone or a clock was wrong.
    """

    def read_time(model: str) -> float:
        return read_start_time(get_run_folder(Path(workspace.resolve_model(model)))) or 0.0

    ages: dict[str, tuple[float, int]] = {}
    latest = 0.0
    for index, name in enumerate(rounds):
        latest = max(latest, read_start_time(workspace.folder / name) or read_time(start))
        ages[name] = latest, index
    return lambda model: ages.get(model) or (read_time(model), -1)

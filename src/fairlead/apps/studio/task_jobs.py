"""Background jobs for labelling tasks: generating responses to compare, and ranking comparisons with reward models.

A job only writes files. The task notes which ones it expects, and `describe` takes them in once they all exist.
"""

from __future__ import annotations

import secrets
import time
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from fairlead.apps.studio.tasks import to_json
from fairlead.apps.studio.workspace import Workspace
from fairlead.data.reading.comparisons import Answer, read_comparisons
from fairlead.data.sources import read_rows, write_jsonl
from fairlead.errors import ConfigError, FairleadError
from fairlead.results.tracking import RunDirectory

TASK_JOB = "task"
Step = tuple[Sequence[str], str]
"""The arguments of a command, and the path that exists once it has succeeded."""


def start_sampling(
    workspace: Workspace, task: str, models: Mapping[str, str], prompts: str, settings: Sequence[str]
) -> None:
    """Generate two responses per prompt for a task. One model responds twice, or two models once each.

    ``models`` maps the name that is recorded in the labels to the model's path. ``settings`` are passed to `fairlead
    generate`.
    """
    options = ["--num-samples", str(2 // len(models)), f"seed={int(time.time())}", *settings]
    steps: list[Step] = []
    for path in models.values():
        out = name_file(workspace, task)
        steps.append((["generate", path, prompts, "--out", out, *options], out))
    _start(workspace, task, {"steps": steps, "models": list(models)})


def start_ordering(workspace: Workspace, task: str, rewards: Sequence[str]) -> None:
    """Score every response with the reward models, to order the task by their disagreement."""
    rows = [
        {"item": item, "prompt": prompt, "response": response["text"]}
        for item, (prompt, responses) in workspace.labels.read_comparisons(task).items()
        for response in responses
    ]
    if not rows:
        raise ConfigError(f"the task {task} has no comparisons to score", hint="add comparisons first")
    write_jsonl(responses := name_file(workspace, task), rows)

    steps: list[Step] = []
    for path in rewards:
        out = name_file(workspace, task)
        steps.append((["score", path, responses, "--out", out], out))
    _start(workspace, task, {"steps": steps})


def name_file(workspace: Workspace, task: str) -> str:
    return str(workspace.samples_folder / f"{task}-{secrets.token_hex(6)}.jsonl")


def _start(workspace: Workspace, task: str, job: Mapping[str, Any]) -> None:
    require_idle(workspace, task)
    workspace.labels.write_note(task, "job", {**job, "directory": str(Path.cwd())})
    resume(workspace, task)


def require_idle(workspace: Workspace, task: str) -> None:
    """Raise ConfigError if the task has an unfinished job, which another one would replace."""
    if (state := describe(workspace, task)) is None:
        return
    if state["status"] == "running":
        raise ConfigError(f"{task} is still generating or scoring responses", hint="wait for that, or stop it")
    raise ConfigError(f"{task} has not finished generating or scoring responses", hint="resume or discard that first")


def resume(workspace: Workspace, task: str) -> None:
    job = _read_job(workspace, task)
    commands = [arguments for arguments, result in job["steps"] if not _is_done(result)]
    directory = Path(job.get("directory", "."))
    workspace.jobs.start(TASK_JOB, _get_key(job), commands, directory=directory if directory.is_dir() else None)


def stop(workspace: Workspace, task: str) -> None:
    workspace.jobs.stop(TASK_JOB, _get_key(_read_job(workspace, task)))


def discard(workspace: Workspace, task: str) -> None:
    workspace.jobs.forget(TASK_JOB, _get_key(_read_job(workspace, task)))
    workspace.labels.write_note(task, "job", None)


def _read_job(workspace: Workspace, task: str) -> dict[str, Any]:
    if not (job := workspace.labels.read_note(task, "job", None)):
        raise ConfigError(f"{task} is not generating or scoring responses", hint="reload the page")
    return job


def _get_key(job: Mapping[str, Any]) -> str:
    """Return the name of a job's last file. Unlike the name of its task, that never changes."""
    return Path(job["steps"][-1][1]).name


def _is_done(result: str) -> bool:
    """A job of version 0.5 may also train a model, whose folder exists before its run has finished."""
    path = Path(result)
    return path.is_file() or (path.is_dir() and not RunDirectory(path.parent).is_checking)


def describe(workspace: Workspace, task: str) -> dict[str, Any] | None:
    """Collect the results of the task's job. If it is unfinished, return its `status`, `error` and `activity`."""
    if not (job := workspace.labels.read_note(task, "job", None)):
        return None

    process = workspace.jobs.read(TASK_JOB, _get_key(job))
    status = process.status if process and process.status != "finished" else "stopped"
    error = process and process.error
    if all(_is_done(result) for _, result in job["steps"]):
        try:
            _collect(workspace, task, job)
            return None
        except FairleadError as problem:
            status, error = "failed", str(problem)
    activity = "Generating responses" if "models" in job else "Scoring the responses"
    return {"status": status, "error": error and workspace.shorten(error), "activity": activity}


def _collect(workspace: Workspace, task: str, job: Mapping[str, Any]) -> None:
    labels = workspace.labels
    files = [result for _, result in job["steps"]]
    with labels.transaction():
        if labels.read_note(task, "job", None) != job:  # Another request was faster.
            return
        if "models" in job:
            add_responses(workspace, task, files[-len(job["models"]) :], job["models"])
        else:
            labels.put_first(task, _rank(files))
        labels.write_note(task, "job", None)


def add_responses(workspace: Workspace, task: str, files: Sequence[str], models: Sequence[str]) -> None:
    """Add the responses that the models have generated, and note the prompts for which they are identical."""
    comparisons = read_comparisons(files, models)[0]
    workspace.labels.add(task, comparisons)
    note_identical(workspace, task, [(prompt, responses, models) for prompt, responses in comparisons])


def note_identical(
    workspace: Workspace, task: str, rows: Iterable[tuple[Any, Sequence[Answer], Sequence[str]]]
) -> None:
    """Record the prompts that are not shown to any labeller, which count as ties."""
    noted = workspace.labels.read_note(task, "identical", [])
    noted += [
        [prompt, list(models)] for prompt, answers, models in rows if len({each["text"] for each in answers}) == 1
    ]
    workspace.labels.write_note(task, "identical", list({to_json(each): each for each in noted}.values()))


def _rank(files: Sequence[str]) -> dict[int, float]:
    scores: dict[int, list[list[float]]] = defaultdict(list)
    for file in files:
        by_item: dict[int, list[float]] = defaultdict(list)
        for row in read_rows(file):
            by_item[row.data["item"]].append(row.data["score"])
        for item, item_scores in by_item.items():
            scores[item].append(item_scores)
    return {item: disagreement(item_scores) for item, item_scores in scores.items()}


def disagreement(scores: Sequence[Sequence[float]]) -> float:
    """Return how much reward models disagree about the best response, in nats.

    ``scores`` has one row per model, and a score is the log-odds of being chosen. The result is the mutual
    information between the model and its choice (Houlsby et al. 2011, eq. 2). For a single model, it is the entropy
    of the choice.
    """
    shifted = np.exp(np.subtract(scores, np.max(scores, 1, keepdims=True)))
    probabilities = shifted / shifted.sum(1, keepdims=True)
    mean_entropy = float(_entropy(probabilities).mean()) if len(scores) > 1 else 0.0
    return float(_entropy(probabilities.mean(0))) - mean_entropy


def _entropy(probabilities: Any) -> Any:
    return -np.sum(probabilities * np.log(np.maximum(probabilities, 1e-30)), axis=-1)

"""Background jobs for labelling tasks: generating responses to compare, and ranking comparisons with reward models."""

from __future__ import annotations

import secrets
import time
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from fairlead.apps.studio.labels import Labels
from fairlead.apps.studio.processes import Commands, wait_for_command
from fairlead.data.comparisons import read_comparisons
from fairlead.data.sources import read_rows, write_jsonl
from fairlead.errors import ConfigError
from fairlead.results.tracking import RunDirectory

Step = tuple[Sequence[str], str]
"""The arguments of a command, and the path that exists once it has succeeded."""


def sample(
    commands: Commands,
    labels: Labels,
    task: str,
    models: Mapping[str, str],
    prompts: str,
    settings: Sequence[str],
    *,
    folder: Path,
    first: Sequence[Step] = (),
) -> None:
    """Generate two responses per prompt and add them to a task. One model responds twice, or two models once each.

    ``models`` maps the name that is recorded in the labels to the model's path. ``settings`` are passed to `fairlead
    generate`, and the ``first`` steps run before it. The job is stored, so that a restarted studio continues it.
    """
    now = int(time.time())  # A step whose file already exists would be skipped.
    suffix = secrets.token_hex(3)
    files = [folder / f"{task}-{now}-{suffix}-{index}.jsonl" for index, _ in enumerate(models, 1)]
    options = ["--num-samples", str(2 // len(models)), f"seed={now}", *settings]
    steps = [
        (["generate", path, prompts, "--out", str(out), *options], str(out))
        for out, path in zip(files, models.values(), strict=True)
    ]
    _run_job(commands, labels, task, {"steps": [*first, *steps], "models": list(models)})


def resume_jobs(commands: Commands, labels: Labels) -> None:
    """Continue the jobs that were unfinished when the studio was stopped."""
    for task in labels.tasks():
        if job := labels.read_note(task["name"], "job", None):
            _run_job(commands, labels, task["name"], job)


def _run_job(commands: Commands, labels: Labels, task: str, job: Mapping[str, Any]) -> None:
    def list_missing() -> Iterator[Sequence[str]]:
        for arguments, result in job["steps"]:
            wait_for_command(arguments)
            # A run saves its model before it checks it, and may still replace it.
            is_unchecked = arguments[0] == "train" and RunDirectory(Path(result).parent).is_checking
            if not Path(result).exists() or is_unchecked:
                yield arguments

    def add_responses() -> None:
        files = [result for _, result in job["steps"][-len(job["models"]) :]]
        items = read_comparisons(files, job["models"])[0]
        identical = labels.read_note(task, "identical", [])
        labels.add(task, items)
        for prompt, responses in items:
            if len({response["text"] for response in responses}) == 1 and [prompt, job["models"]] not in identical:
                identical.append([prompt, job["models"]])
        labels.write_note(task, "identical", identical)
        labels.write_note(task, "job", None)

    commands.require_free(get_job_name(task))
    labels.write_note(task, "job", job)
    commands.follow(get_job_name(task), list_missing(), add_responses)


def put_disputed_first(
    commands: Commands, labels: Labels, task: str, rewards: Mapping[str, str], *, folder: Path
) -> None:
    """Score every response with the reward models, and order the task by their disagreement.

    ``rewards`` maps names to paths. Raises ConfigError if the task is empty.
    """
    rows = [
        {"item": item_id, "prompt": prompt, "response": response["text"]}
        for item_id, prompt, responses in labels.items(task)
        for response in responses
    ]
    if not rows:
        raise ConfigError(f"the task {task} has no comparisons to score", hint="add comparisons first")
    write_jsonl(responses_file := folder / f"{task}-answers.jsonl", rows)
    files = [folder / f"{task}-scores-{index}.jsonl" for index, _ in enumerate(rewards, 1)]
    commands_to_run = [
        ["score", path, str(responses_file), "--out", str(out)]
        for out, path in zip(files, rewards.values(), strict=True)
    ]

    def rank() -> None:
        scores: dict[int, list[list[float]]] = defaultdict(list)
        for file in files:
            by_item: dict[int, list[float]] = defaultdict(list)
            for row in read_rows(file):
                by_item[row.data["item"]].append(row.data["score"])
            for item_id, item_scores in by_item.items():
                scores[item_id].append(item_scores)
        labels.put_first(task, {item_id: disagreement(item_scores) for item_id, item_scores in scores.items()})

    commands.follow(get_job_name(task), commands_to_run, rank)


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


def get_job_name(task: str) -> str:
    """Return the name of a task's background job."""
    return f"background job for {task}"

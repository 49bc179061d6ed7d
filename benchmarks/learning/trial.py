"""Runs one task with one seed through the public API, and measures the model that the run delivers."""

from __future__ import annotations

import json
import shutil
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field, replace
from functools import cache
from pathlib import Path
from statistics import fmean
from typing import Any
from unittest.mock import patch

from benchmarks.learning.data import Row, draw_linking_rows, draw_rows, split_prompts
from benchmarks.learning.goals import Goal
from benchmarks.learning.rewards import serve_judge
from benchmarks.learning.scoring import Responses, respond
from benchmarks.learning.starting_model import START
from benchmarks.learning.tasks import Task
from filelock import FileLock

import fairlead
from fairlead.results.diagnostics.damage import FILE_NAME
from fairlead.results.diagnostics.runs import read_run
from fairlead.results.tracking import RunDirectory

QUIET = {"tracking.console": False}
LINKING_SETTINGS = {"model.adapter": None, "optim.learning_rate": 2e-3, "data.eval_fraction": 0}


@dataclass(frozen=True)
class Change:
    """The difference between a run and the default run of its task."""

    settings: Mapping[str, Any] = field(default_factory=dict)
    patches: Mapping[str, Any] = field(default_factory=dict)
    """Replacements for objects in Fairlead, by their dotted names, for a rule that no setting switches."""
    reward_prompts: int | None = None
    """The number of prompts in the reward model's file."""
    curve_every: int | None = None
    """If set, the policy's true quality is also measured during training, at this interval."""


@dataclass(frozen=True)
class Trial:
    record: Row
    """The figures of the run."""
    texts: Row
    """The responses to the test prompts, and everything that the verdict has read."""


@dataclass
class Training:
    settings: dict[str, Any]
    seconds: float = 0.0
    """The CPU time, which is known once the run has ended."""


def run_trial(work: Path, task: Task, seed: int, change: Change, folder: Path) -> Trial:
    """Train in ``folder``, which is emptied first. Reward models are kept in ``work`` and shared between trials."""
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir(parents=True)
    data = write_rows(folder / "data.jsonl", draw_rows(task, seed))
    curve: list[Row] = []
    start = _prepare_start(work, task.goal)

    with _open_reward(work, task, seed, change) as reward, apply_change(change, folder, seed) as training:
        settings = ({"train.steps": task.steps} if task.steps else {}) | training.settings
        if task.command == "align":
            fairlead.align(settings, model=start, data=data, reward=reward, method=task.algorithm)
        else:
            callbacks = [_watch_quality(task.goal, change.curve_every, curve)] if change.curve_every else []
            fairlead.train(task.algorithm, settings, model=start, data=data, reward=reward, callbacks=callbacks)

    responses = respond_to_tests(folder / "run", task.goal)
    figures = {
        "seconds": training.seconds,
        "start": average(_respond_at_start(start, task.goal), "quality"),
        "model": average(responses, "quality"),
        "length": average(responses, "length"),
    }
    return read_trial(folder / "run", figures | ({"curve": curve} if curve else {}), responses)


@contextmanager
def apply_change(change: Change, folder: Path, seed: int) -> Iterator[Training]:
    """Yield the settings of the run ``folder / "run"``, and keep the change's patches in place while it trains."""
    training = Training({"seed": seed, "run.directory": str(folder), "run.name": "run", **QUIET, **change.settings})
    with ExitStack() as patches:
        for target, replacement in change.patches.items():
            patches.enter_context(patch(target, replacement))
        began = time.process_time()
        yield training
        training.seconds = round(time.process_time() - began, 1)


def read_trial(run: Path, figures: Row, responses: Mapping[str, Any]) -> Trial:
    """Complete the measured ``figures`` with what the finished run says about itself."""
    policy_run = _find_policy_run(run)
    verdict = RunDirectory(run).read_json("summary.json")["verdict"]["result"]
    record = figures | _read_course(policy_run) | {"verdict": verdict}
    return Trial(record, {"responses": responses, **_read_verdict_inputs(policy_run)})


def train_once(run: Path, algorithm: str, model: Path | str, rows: list[Row], settings: Mapping[str, Any]) -> Path:
    """Train a model that several trials need, unless another worker or an earlier command has done so."""
    run.parent.mkdir(parents=True, exist_ok=True)
    with FileLock(f"{run}.lock"):
        if not (run / "summary.json").is_file():
            data = write_rows(Path(f"{run}.jsonl"), rows)
            place = {"run.directory": str(run.parent), "run.name": run.name}
            fairlead.train(algorithm, {**settings, **place, **QUIET}, model=model, data=data)
    return run


def _prepare_start(work: Path, goal: Goal) -> Path:
    if not goal.has_links:
        return START
    return train_once(work / "starts" / "links", "sft", START, draw_linking_rows(goal), LINKING_SETTINGS) / "model"


def respond_to_tests(run: Path, goal: Goal) -> Responses:
    model, tokenizer = fairlead.load(run)
    return respond(model, tokenizer, split_prompts(goal)[1], goal)


_respond_at_start = cache(respond_to_tests)


def average(responses: Responses, column: str) -> dict[str, float]:
    return {decoding: round(fmean(row[column] for row in rows), 4) for decoding, rows in responses.items()}


def write_rows(path: Path, rows: list[Row]) -> Path:
    path.write_text("".join(json.dumps(row) + "\n" for row in rows), "utf-8")
    return path


@contextmanager
def _open_reward(work: Path, task: Task, seed: int, change: Change) -> Iterator[Any]:
    if task.reward == "judge":
        with serve_judge(task.goal) as judge:
            yield judge
    elif task.reward == "reward model":
        labelling = replace(task, data="pairs", num_prompts=change.reward_prompts or task.num_prompts)
        name = f"{task.goal.score.__name__}-{task.flipped}-{labelling.num_prompts}-{seed}"
        start = _prepare_start(work, task.goal)
        yield train_once(work / "reward-models" / name, "reward", start, draw_rows(labelling, seed), {"seed": seed})
    else:
        yield task.reward


def _watch_quality(goal: Goal, interval: int, curve: list[Row]) -> Callable[[Any], None]:
    def measure(event: Any) -> None:
        if event.step % interval == 0:
            responses = respond(event.model, event.tokenizer, split_prompts(goal)[1], goal)
            curve.append({"step": event.step, "quality": average(responses, "quality")})

    return measure


def _find_policy_run(run: Path) -> Path:
    """Return the run itself, or the stage of `align` that has trained the policy."""
    is_pipeline = (run / "pipeline.yaml").is_file()  # In any other run, best/ looks like a stage.
    stages = [each for each in run.iterdir() if is_pipeline and each.name != "reward"]
    return next((each for each in stages if (each / "metrics.jsonl").is_file()), run)


def _read_course(folder: Path) -> Row:
    run = read_run(folder)
    actions = RunDirectory(folder).read_jsonl("interventions.jsonl")
    factors = [factor for _, factor in run.points("interventions/kl_steering")]
    kl = run.points("steering/kl") or run.points("objective/kl")
    return {
        "algorithm": run.algorithm,
        "steps": max(row["step"] for row in RunDirectory(folder).read_jsonl("metrics.jsonl")),
        "rate": run.recipe["optim"]["learning_rate"],
        "highest_factor": round(max(factors, default=1.0), 2),
        "budget": run.recipe["optim"].get("kl_budget"),
        "kl": round(kl[-1][1], 2) if kl else None,
        "units": sorted({row["intervention"] for row in actions}),
        "acted": sorted({row["intervention"] for row in actions if row["action"] != "became active"}),
    }


def _read_verdict_inputs(folder: Path) -> Row:
    """A run that has gone back to its starting weights has no check."""
    directory = RunDirectory(folder)
    return {
        "heldout": directory.read_jsonl("heldout.jsonl"),
        "check": directory.read_json(FILE_NAME) if (folder / FILE_NAME).is_file() else None,
        "doubts": read_run(folder).manifest.get("doubts", []),
    }

"""Repeats a finished run with TRL, on the same training rows and with the same steps and adapter."""

from __future__ import annotations

import json
import math
import shutil
from contextlib import closing
from pathlib import Path
from typing import Any

from benchmarks.speed.fastest import Job, Setup, find_fastest, list_features
from benchmarks.speed.protocol import ROOT, Round, Worker
from benchmarks.speed.run import OLD_TRL, TRL

import fairlead
from fairlead.config import Recipe
from fairlead.models.merge.whole import get_merged_folder
from fairlead.rollout.rewards.settings import model_paths
from fairlead.rollout.rows import select_round_prompts
from fairlead.run.inputs.data import PythonInputs, load_splits
from fairlead.run.settings.resolve import resolve
from fairlead.types import Demonstration, Preference, Prompt

UNSLOTH = ROOT / ".venv-beside" / "unsloth" / "bin" / "python"


def read_training_rows(recipe: Recipe) -> list[dict[str, Any]]:
    if recipe.algorithm == "sft":
        _, examples, _, _ = load_splits(recipe, Demonstration, PythonInputs())
        return [{"prompt": example.prompt, "response": example.response} for example in examples]
    if recipe.algorithm == "dpo":
        _, pairs, _, _ = load_splits(recipe, Preference, PythonInputs())
        return [{"prompt": pair.prompt, "chosen": pair.chosen, "rejected": pair.rejected} for pair in pairs]
    _, prompts, _, _ = load_splits(recipe, Prompt, PythonInputs())
    return [{"prompt": prompt.prompt, **prompt.columns} for prompt in prompts]


def build_job(run: Path) -> dict[str, Any]:
    """Describe a run for `trl_side`. An online run must take one step per round, as the defaults do."""
    recipe = resolve(run / "recipe.yaml").recipe
    num_steps = json.loads((run / "summary.json").read_bytes())["steps"]
    size = recipe.train.batch_size
    rows = read_training_rows(recipe)
    job = {
        "algorithm": recipe.algorithm,
        "model": str(get_merged_folder(recipe.model.path).resolve()),
        "adapter": recipe.model.adapter and recipe.model.adapter.model_dump(),
        "rows": [row for step in range(num_steps) for row in select_round_prompts(rows, size, step, recipe.seed)],
        "rounds": num_steps,
        "prompts": size,
        "samples": 1,
        "seed": recipe.seed,
        "learning_rate": recipe.optim.learning_rate,
        "schedule": recipe.optim.schedule,
    }
    if recipe.algorithm in ("grpo", "ppo"):
        job["samples"] = recipe.settings.num_samples
        job["max_new_tokens"] = recipe.settings.max_new_tokens
        job["reward"] = "answer"
    if recipe.algorithm == "ppo":
        job["reward"] = "model"
        (reward,) = model_paths(recipe.settings.reward)
        job["reward_model"] = str((run / "merged-reward").resolve())
        fairlead.merge(reward, job["reward_model"])
    return job


def repeat_with_trl(run: Path, out: Path | None = None, **overrides: Any) -> list[Round]:
    """Return the figures of each step, and save the model in ``out``. The default rate is the run's initial one."""
    job = build_job(run) | overrides
    python = OLD_TRL if job["algorithm"] == "ppo" else TRL
    with closing(Worker(python, "trl_side", job)) as worker:
        while not worker.is_finished:
            worker.run_round()
        if out is not None:
            shutil.copytree(worker.folder / "output", out)
    return worker.rounds


def repeat_at_best(run: Path, peer: str, **overrides: Any) -> tuple[Setup, list[Round]]:
    """Return the fastest set-up of "trl" or "unsloth" on this machine, and the figures of each step with it."""
    job = build_job(run) | overrides
    python = UNSLOTH if peer == "unsloth" else OLD_TRL if job["algorithm"] == "ppo" else TRL

    whole_runs: list[tuple[Job, list[Round]]] = []

    def run_steps(job: Job, num_steps: float) -> list[Round]:
        """A trial that has all steps of a short job also runs its end, so that it need not be repeated."""
        if (known := next((rounds for each, rounds in whole_runs if each == job), None)) is not None:
            return known
        is_whole = num_steps >= job["rounds"]
        with closing(Worker(python, f"{peer}_side", job)) as worker:
            while not worker.is_finished and (is_whole or len(worker.rounds) < num_steps):
                worker.run_round()
        if is_whole:
            whole_runs.append((job, worker.rounds))
        return worker.rounds

    setup = find_fastest(job, list_features(), run_steps)

    # The first steps cannot show this gain: the reference reads each pair once, instead of in every epoch.
    num_rows = len(read_training_rows(resolve(run / "recipe.yaml").recipe))
    if job["algorithm"] == "dpo" and num_rows < len(job["rows"]):
        setup["precomputed_pairs"] = num_rows
    return setup, run_steps(job | setup, math.inf)

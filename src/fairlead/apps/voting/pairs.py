"""Lets a run's model and its starting model respond to the same held-out prompts."""

from __future__ import annotations

import gc
import json
import random
from collections.abc import Collection, Sequence
from contextlib import nullcontext
from dataclasses import dataclass, replace
from itertools import compress
from pathlib import Path

import numpy as np

from fairlead.apps.voting.ballot import Pair, Response
from fairlead.data.splitting.heldout import problem_key, prompt_key
from fairlead.data.splitting.history import read_history
from fairlead.data.splitting.variants import find_first_rows, identify_prompts
from fairlead.errors import ConfigError, DataError
from fairlead.evaluation.alike import apply_settings, ask_like, find_learned_limit
from fairlead.evaluation.data import HeldOut, load, load_held_out, load_prompts, read_agent_rows
from fairlead.evaluation.evaluate import check_sampling
from fairlead.evaluation.opening import get_starting_model, load_policy, open_model
from fairlead.evaluation.responses import NUM_PROMPTS, TOP_P, EvaluatedRun, EvaluationPlan, sample_responses
from fairlead.results.diagnostics.responses import format_episode
from fairlead.results.diagnostics.voting import find_obstacle
from fairlead.results.tracking import ProgressLines, RunDirectory
from fairlead.rollout.episodes.toolbox import Toolbox
from fairlead.run.arguments import read_settings
from fairlead.run.inputs.environment_rows import MIN_PROBLEMS
from fairlead.run.monitoring.other_prompts import FILE_NAME as STORED_PROMPTS
from fairlead.types import Prompt, Rollout
from fairlead.utils import messages
from fairlead.utils.devices import pick_device

MAX_NEW_TOKENS = 256
"""The length limit after a run that has none of its own. A person needs whole responses to compare them."""
MAX_ROWS = 10_000
"""The prompts are drawn from this many rows."""


@dataclass(frozen=True, slots=True)
class PairSettings:
    """The options of `fairlead compare` that apply to votes, with their defaults there."""

    prompts: str | None = None
    num_prompts: int = NUM_PROMPTS
    max_new_tokens: int | None = None
    temperature: float = 0.0
    """Greedy responses show damage that sampling hides, and they differ only where the models do."""
    top_p: float = TOP_P
    seed: int = 0
    settings: Sequence[str] = ()
    """`key=value` strings that override the run's settings."""


def sample_pairs(folder: Path, settings: PairSettings, voted_keys: Collection[str], device: str) -> list[Pair]:
    """Return one pair per prompt, in random order. Prompts with the ``voted_keys`` are left out."""
    directory = RunDirectory(folder)
    if obstacle := find_obstacle(directory.read_recipe(), directory.read_manifest()):
        raise ConfigError(f"cannot vote on {folder}: {obstacle}", hint="compare models in `fairlead studio` instead")
    check_sampling(settings.temperature, num_prompts=settings.num_prompts, max_new_tokens=settings.max_new_tokens)

    overrides = read_settings(settings.settings)
    overrides |= {} if settings.max_new_tokens is None else {"max_new_tokens": settings.max_new_tokens}
    run = apply_settings(open_model(folder), overrides)
    start = apply_settings(ask_like(open_model(str(get_starting_model(run)), [run]), [run]), overrides)
    prompting = run.prompting
    limit = prompting.responses.max_new_tokens
    limit = limit or max(find_learned_limit(run), min(MAX_NEW_TOKENS, run.find_length_limit(MAX_NEW_TOKENS) // 2))
    sampling = replace(prompting.build_sampling(settings.temperature, top_p=settings.top_p), max_new_tokens=limit)
    toolbox = prompting.create_toolbox()
    are_problems = toolbox is not None and toolbox.makes_problems

    with toolbox or nullcontext():
        candidates = _read_prompts(run, settings.prompts, toolbox)
        candidates = _select_unused(run, candidates, voted_keys, are_problems=are_problems)
        random.Random(settings.seed).shuffle(candidates)  # A file may be sorted by topic, and voting stops early.
        prompts = load_prompts(HeldOut(run.name, candidates, True), [run, start], limit, settings.num_prompts, {})
        if not prompts:
            raise DataError(
                f"{settings.prompts or folder} has no unused prompt that leaves room for {limit} new tokens",
                hint="pass new prompts with --prompts FILE, or lower --max-new-tokens",
            )

        plan = EvaluationPlan(
            prompts=prompts,
            pairs=[],
            demonstrations=[],
            scores={},
            win_score=None,
            sampling=sampling,
            draws=1,
            seed=settings.seed,
            device=pick_device(device),
            counts={},
            progress=ProgressLines(),
            toolbox=toolbox,
            max_turns=prompting.responses.max_turns,
        )
        messages.log(f"{run.name} and its starting model {start.name} respond to {len(prompts)} prompts")
        before, after = _sample(start, plan), _sample(run, plan)
    return [_build_pair(*rollouts, are_problems=are_problems) for rollouts in zip(before, after, strict=True)]


def _read_prompts(run: EvaluatedRun, file: str | None, toolbox: Toolbox | None) -> list[Prompt]:
    if file is None:
        source = _read_held_out(run)
    else:
        source = file if toolbox is None or toolbox.agent is None else read_agent_rows(file, MAX_ROWS)
        if not read_history(run.path):
            messages.warn(f"warning: {run.name} did not store its prompts, so make sure that those of {file} are new")
    return [prompt for prompt, _ in load(source, Prompt, "prompts", {}, MAX_ROWS, [run])]


def _select_unused(
    run: EvaluatedRun, prompts: list[Prompt], voted_keys: Collection[str], *, are_problems: bool
) -> list[Prompt]:
    """Return one spelling of each prompt that has no vote, and on which neither this run nor an earlier one trained."""
    keys = list(map(problem_key if are_problems else prompt_key, prompts))
    if are_problems and len(set(keys)) < MIN_PROBLEMS:  # The environment makes a new problem from the same row.
        return prompts

    identities, voted = np.split(identify_prompts([*keys, *voted_keys]), [len(keys)])
    is_trained = np.isin(identities, read_history(run.path).trained)
    is_first = find_first_rows(identities) == np.arange(len(prompts))
    if num_trained := np.count_nonzero(is_first & is_trained):
        messages.log(f"{num_trained} prompts are left out, because the model was trained on them")
    return list(compress(prompts, is_first & ~is_trained & ~np.isin(identities, voted)))


def _read_held_out(run: EvaluatedRun) -> HeldOut:
    """If the rows were passed in memory, or their file is gone, the run still has the first held-out prompts."""
    try:
        return load_held_out([run])
    except (ConfigError, DataError) as error:
        if not (run.place / STORED_PROMPTS).is_file():
            raise DataError(error.message, hint="pass prompts that the run has not seen with --prompts FILE") from error
    rows = run.directory.read_json(STORED_PROMPTS)["prompts"]
    return HeldOut(run.name, [Prompt(row["prompt"], tools=tuple(row["tools"])) for row in rows])


def _sample(model: EvaluatedRun, plan: EvaluationPlan) -> list[Rollout]:
    rollouts = sample_responses(model, plan, load_policy(model, plan.device), draws=1).rollouts
    gc.collect()  # Modules form reference cycles, so this model would otherwise stay loaded with the next one.
    return rollouts


def _build_pair(before: Rollout, after: Rollout, *, are_problems: bool) -> Pair:
    texts = [each.text if each.episode is None else format_episode(each.episode.messages) for each in (before, after)]
    key = prompt_key(after.prompt)
    if are_problems:  # Only the episodes show whether two rows were different problems.
        key = json.dumps([key, *texts])
    return Pair(key, after.prompt.prompt, Response(texts[0], before.finished), Response(texts[1], after.finished))

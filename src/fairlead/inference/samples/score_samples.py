"""Cleans, filters and scores a samples file with any reward, as a training round does.

Only the reward is loaded. Every row is written back, with either its score or the reason why it has none.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from itertools import accumulate
from pathlib import Path
from typing import Any

import torch

from fairlead.data.rendering.render import Renderer
from fairlead.data.rendering.text_pair import create_renderer
from fairlead.data.sources import read_rows, write_jsonl
from fairlead.errors import DataError
from fairlead.inference.samples.settings import Settings, parse_command_settings, require_jsonl
from fairlead.models.loading.location import read_meta
from fairlead.models.loading.scratch import train_tokenizer
from fairlead.models.loading.tokenizer import load_tokenizer
from fairlead.rollout.filters import FilterSettings, check_empty_prompts, open_filter
from fairlead.rollout.reply_cache import keep_replies_until_done
from fairlead.rollout.rewards import model_paths, open_reward
from fairlead.rollout.rewards.load import check_prompts
from fairlead.rollout.rewards.settings import RewardLike, describe_reward
from fairlead.rollout.rows import (
    build_scored_rows,
    compute_discard_rates,
    count_samples_per_prompt,
    is_sample,
    read_samples,
    rows_to_rollouts,
    score_kept,
)
from fairlead.utils.devices import pick_device

RECIPE_SETTINGS = ("data.template", "model.tokenizer", "model.device")
NO_LENGTH_LIMIT = 2**20
"""The renderer's length limit. Nothing is truncated here, because a reward model truncates its own input."""


def are_samples(path: str | Path) -> bool:
    """Return whether a file's first row is a sample."""
    try:
        return Path(path).is_file() and is_sample(next(read_rows(path)).data)
    except DataError:  # The caller reports the error when it reads the file as ordinary data.
        return False


def score_samples(
    reward: RewardLike, samples: str | Path, settings: Settings = (), *, out: str | Path | None = None
) -> dict[str, Any]:
    """Score a file written by `fairlead generate`, and write the rows to ``out`` atomically.

    Args:
        reward: any reward that the online algorithms accept.
        settings: the fields of `FilterSettings`, and `model.tokenizer` (a run, folder or Hub ID) with
            `data.template`. These two determine how prompts are rendered for a reward function. They
            default to those of a trained reward model, or else to plain text.

    Returns:
        The row counts and a summary of the scores. Without ``out``, also the ``rows``.

    Raises:
        TrainingError: if the reward or a rule fails, or if every sample is discarded.
    """
    require_jsonl(out)
    recipe = parse_command_settings("score", settings, FilterSettings, RECIPE_SETTINGS)
    filters: FilterSettings = recipe.settings
    rows = read_samples(samples)
    renderer = _build_renderer(reward, recipe.model.tokenizer, recipe.data.template)
    rollouts = rows_to_rollouts(rows, renderer)
    reasons = list[str | None]([None] * len(rows))
    if (response_filter := open_filter(renderer, filters.clean, filters.discard)) is not None:
        rollouts, reasons = response_filter(rollouts)
    is_kept = torch.tensor([reason is None for reason in reasons])
    check_empty_prompts(is_kept, count_samples_per_prompt(rows), filters, compute_discard_rates(reasons))
    with keep_replies_until_done(out) as cache:
        opened = open_reward(reward, renderer, device=pick_device(recipe.model.device), judge_cache=cache)
        check_prompts(opened, [rollout.prompt for rollout in rollouts])
        scores = score_kept(opened, rollouts, reasons)
    scored = list(build_scored_rows(rows, rollouts, scores, reasons))
    values = [row["score"] for row in scored if row["score"] is not None]
    if not values:
        raise DataError(
            f"the reward returned no score for any sample of {samples}", hint="check that it applies to these prompts"
        )
    notes = Counter(f"discarded: {row['discarded']}" for row in scored if row["score"] is None)
    if num_tied := _count_tied_prompts(scored):
        notes["prompts whose responses all score alike"] = num_tied
    if out is not None:
        write_jsonl(out, scored)
    return {
        "reward": describe_reward(reward),
        "data": str(samples),
        "out": None if out is None else str(out),
        "read": len(rows),
        "kept": len(rows),
        "dropped": {},
        "notes": dict(notes),
        "formats": {"samples": len(rows)},
        "scores": {
            "mean": sum(values) / len(values),
            "lowest": min(values),
            "highest": max(values),
            "n": len(values),
        },
        **({"rows": scored} if out is None else {}),
    }


def _build_renderer(reward: RewardLike, tokenizer: str | None, template: str) -> Renderer:
    origin = tokenizer or next(iter(model_paths(reward)), None)
    if origin is None:  # The reward reads only text, so any tokenizer will do.
        renderer = Renderer(train_tokenizer((), 260, NO_LENGTH_LIMIT), template="plain", max_length=NO_LENGTH_LIMIT)
        renderer.reads_images = False
        return renderer
    folder = Path(origin) / "model"
    saved_template = read_meta(folder if folder.is_dir() else Path(origin)).get("template", "auto")
    return create_renderer(
        load_tokenizer(origin), template=saved_template if template == "auto" else template, max_length=NO_LENGTH_LIMIT
    )


def _count_tied_prompts(rows: Sequence[dict[str, Any]]) -> int:
    """Count the prompts that have several scored responses, all with the same score."""
    ends = list(accumulate(count_samples_per_prompt(rows)))
    groups = [rows[start:end] for start, end in zip([0, *ends], ends, strict=False)]
    scores = [[row["score"] for row in group if row["score"] is not None] for group in groups]
    return sum(len(group_scores) > 1 and min(group_scores) == max(group_scores) for group_scores in scores)

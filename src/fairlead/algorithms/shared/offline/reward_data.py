"""Builds a reward model's batches from pairs, rankings, ratings, attribute scores or labels."""

from __future__ import annotations

import math
from array import array
from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor

from fairlead.algorithms.settings.reward import Settings
from fairlead.algorithms.shared.context import RunContext
from fairlead.algorithms.shared.offline.unpaired import label_source
from fairlead.data.batching.loader import DatasetSource
from fairlead.data.batching.pack import preference_batch, ranking_batch
from fairlead.data.storage.lazy import select
from fairlead.errors import DataError
from fairlead.ops.sampling import keyed_uniform, stream_key
from fairlead.types import Preference, PreferenceBatch, Ranking, RankingBatch


def reward_source(stage: RunContext[Settings], records: Sequence[Any], split: str) -> DatasetSource:
    """Return a source of labelled responses, rankings or pairs, depending on the configured loss."""
    settings = stage.settings
    if settings.loss == "binary":
        return label_source(stage, records, split, mismatch=False)
    if not settings.takes_rankings:
        return _build_pair_source(stage, records, split)
    rankings: Sequence[Ranking] = records
    if split == "train":
        _check_attributes(settings.attributes, rankings)
    drop_reasons = [_find_drop_reason(ranking, settings) for ranking in rankings]
    usable = select(rankings, array("i", (index for index, reason in enumerate(drop_reasons) if reason is None)))
    reasons = Counter(filter(None, drop_reasons))
    if not usable:
        raise DataError(
            f"none of the {len(rankings)} {split} rankings can be trained on: {dict(reasons)}",
            hint="reward.loss=regression trains on single responses and on ties" if "tie" in reasons else None,
        )
    if settings.loss == "regression" and not settings.attributes and any(row.scores is None for row in usable):
        raise DataError(
            f"{sum(ranking.scores is None for ranking in usable)} of {len(usable)} {split} rankings have no scores, "
            "which reward.loss=regression needs",
            hint="reward.loss=plackett_luce needs only their order",
        )
    trees, kept = stage.trees(usable, split)
    for reason, number in reasons.items():
        stage.drop(split, reason, number)
    has_ratings = all(usable[i].scores for i in kept)
    times = _get_bootstrap_counts(stage, kept, split)

    def collate(indices: Sequence[int]) -> RankingBatch:
        rows = [usable[kept[i]] for i in indices]
        batch = ranking_batch(
            [trees[i] for i in indices],
            [_compute_ranks(row) for row in rows],
            packed=stage.packed,
            pad_id=stage.pad_id,
            ratings=[row.scores or () for row in rows] if has_ratings else None,
            attributes=[_stack_attributes(row, settings.attributes) for row in rows] if settings.attributes else None,
        )
        return batch if times is None else replace(batch, times=times[list(indices)])

    return stage.tree_source(trees, collate)


def _build_pair_source(stage: RunContext[Settings], records: Sequence[Preference], split: str) -> DatasetSource:
    trees, kept = stage.trees(records, split)
    times = _get_bootstrap_counts(stage, kept, split)

    def collate(indices: Sequence[int]) -> PreferenceBatch:
        batch = preference_batch(
            [trees[i] for i in indices],
            packed=stage.packed,
            pad_id=stage.pad_id,
            margins=[records[kept[i]].margin or 0.0 for i in indices] if stage.settings.margin_coef else None,
        )
        return batch if times is None else replace(batch, times=times[list(indices)])

    return stage.tree_source(trees, collate)


def _get_bootstrap_counts(stage: RunContext[Settings], examples: Sequence[int], split: str) -> Tensor | None:
    """Return the bootstrap counts [N, K] of an ensemble's training data, or None if every example counts once."""
    members = stage.settings.ensemble_size
    return bootstrap(stage.recipe.seed, members, examples) if members is not None and split == "train" else None


def bootstrap(seed: int, members: int, examples: Sequence[int]) -> Tensor:
    """Return how often each example occurs in each ensemble member's bootstrap sample [N, K].

    The counts are Poisson(1), keyed by (seed, member, example). This is the limit of sampling N out of N with
    replacement (Oza and Russell 2001, "Online Bagging and Boosting").
    """
    items = torch.tensor(list(examples))
    cdf = torch.tensor([math.exp(-1) / math.factorial(k) for k in range(20)], dtype=torch.float64).cumsum(0)
    uniforms = [
        keyed_uniform(stream_key(seed, "bootstrap", member), items, torch.zeros_like(items), 0)
        for member in range(members)
    ]
    return torch.searchsorted(cdf, torch.stack(uniforms, 1), right=True).float()


def _check_attributes(attributes: Sequence[str], rankings: Sequence[Ranking]) -> None:
    available = {name for ranking in rankings for name, scores in ranking.attributes.items() if set(scores) != {None}}
    if missing := [name for name in attributes if name not in available]:
        raise DataError(
            f"reward.attributes lists {', '.join(missing)}, but no row has such a score",
            hint=f"the rows have: {', '.join(sorted(available)) or 'none'}; use data.columns to name the "
            f"score's column, as in data.columns={{attributes.{missing[0]}: COLUMN}}",
        )


def _find_drop_reason(ranking: Ranking, settings: Settings) -> str | None:
    """Return the reason why a ranking cannot be trained on, or None if it can."""
    if not settings.attributes:
        return "tie" if settings.loss != "regression" and _compute_ranks(ranking)[-1] == 0 else None
    distinct_scores = [
        {score for score in ranking.attributes.get(name, ()) if score is not None} for name in settings.attributes
    ]
    if not any(distinct_scores):
        return "no score of an attribute"
    return "tie" if settings.loss != "regression" and all(len(scores) < 2 for scores in distinct_scores) else None


def _stack_attributes(ranking: Ranking, attributes: Sequence[str]) -> Tensor:
    """Return the attribute scores [responses, K], with NaN where a score is missing."""
    missing = (None,) * len(ranking.responses)
    columns = [ranking.attributes.get(name, missing) for name in attributes]
    return torch.tensor([[math.nan if score is None else score for score in row] for row in zip(*columns, strict=True)])


def _compute_ranks(ranking: Ranking) -> list[int]:
    """Return the rank of each response, starting at 0. Equal scores share a rank."""
    if ranking.scores is None:
        return list(range(len(ranking.responses)))
    levels = [0]
    for previous, score in zip(ranking.scores, ranking.scores[1:], strict=False):
        levels.append(levels[-1] + (score < previous))
    return levels

"""Compares two rows of heldout.jsonl example by example."""

from __future__ import annotations

from dataclasses import dataclass, replace
from functools import partial
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fairlead.diagnostics import statistics
from fairlead.diagnostics.runs import Row
from fairlead.diagnostics.statistics import ALPHA, Estimate, correctness

Array = NDArray[Any]
MIN_LOGPROB_CHANGE = 0.1
"""Nats per response. A smaller change can rank pairs correctly without affecting what the model generates."""
MIN_RELATIVE_CHANGE = 0.005
"""A loss that changes by less than this share is unchanged for practical purposes, however narrow the interval."""
LOSS_NAMES = {"nll": "loss", "squared_error": "squared error", "divergence": "divergence from the teacher"}

estimate_effect = partial(statistics.estimate_mean, neutral=0.0)


@dataclass(frozen=True, slots=True)
class PairedChange:
    metric: str
    before: float
    after: float
    change: Estimate
    """After minus before. ``n`` counts prompts."""
    higher_is_better: bool = True
    is_negligible: bool = False
    is_at_chance: bool = False
    """The final model does not rank the held-out examples measurably better than guessing."""


def compare_column(first: Row, last: Row, column: str, metric: str, *, alpha: float = ALPHA) -> PairedChange:
    """Compare the means of one column, weighted if the rows have weights."""
    before, after = np.array(first[column], float), np.array(last[column], float)
    weights = np.array(last.get("weights", np.ones(len(after))), float)
    change = estimate_effect(after - before, last["prompts"], weights, alpha=alpha)
    return PairedChange(metric, float(before.sum() / weights.sum()), float(after.sum() / weights.sum()), change)


def compare_rows(first: Row, last: Row, *, alpha: float = ALPHA) -> PairedChange:
    """Compare the metric that decides the verdict. Labelled rows must contain both labels."""
    kind = last["kind"]
    before, after = np.array(first["values"], float), np.array(last["values"], float)
    if kind == "score":
        result = compare_column(first, last, "values", "reward", alpha=alpha)
        return replace(result, is_negligible=bool(np.abs(after - before).mean() <= 1e-3 * before.std()))
    if kind in LOSS_NAMES:
        result = compare_column(first, last, "values", LOSS_NAMES[kind], alpha=alpha)
        largest = max(abs(result.change.mean), abs(result.change.low or 0), abs(result.change.high or 0))
        return replace(result, higher_is_better=False, is_negligible=largest < MIN_RELATIVE_CHANGE * result.before)

    spread = before.std() or 1.0  # A score head that starts at zero has no spread. Its scores are logits.
    is_negligible = bool(np.abs(after - before).mean() <= 0.01 * spread)
    if kind.startswith("policy"):  # The implicit reward is the change of the log-probability, which starts at zero.
        before, after = np.zeros_like(before), after - before
        is_negligible = bool(np.abs(after).mean() < MIN_LOGPROB_CHANGE)
    rarer = None
    if "labels" in last:
        rarer = int(np.bincount(last["labels"]).min())
        metric, (before, after) = "AUC", (_split_auc(side, np.array(last["labels"], bool)) for side in (before, after))
    else:
        metric, (before, after) = "accuracy", map(correctness, (before, after))
    prompts, start = last["prompts"], float(before.mean())
    change, above_chance = (
        estimate_effect(after - base, prompts, alpha=alpha, effective_size=rarer) for base in (before, 0.5)
    )
    limit, is_at_chance = 0.5 if kind.startswith("policy") else 1.0, not above_chance.is_above(0)
    return PairedChange(
        metric, start, float(after.mean()), change.clip(-limit, limit), True, is_negligible, is_at_chance
    )


def _split_auc(scores: Array, labels: Array) -> Array:
    """Return one value per example whose mean is the AUC and whose variance is the AUC's (DeLong et al. 1988).

    Unlike accuracy, the AUC does not reward a model for always predicting the more frequent label.
    """
    placements = np.empty(len(scores))
    for side, sign in ((labels, 1), (~labels, -1)):
        own, others = sign * scores[side], np.sort(sign * scores[~side])
        placements[side] = (others.searchsorted(own, "left") + others.searchsorted(own, "right")) / (2 * len(others))
    auc = placements[labels].mean()
    return auc + (placements - auc) / np.where(labels, labels.mean(), 1 - labels.mean())

"""Compares two rows of heldout.jsonl example by example."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fairlead.results.diagnostics import statistics
from fairlead.results.diagnostics.extremes import Extremes, find_extremes
from fairlead.results.diagnostics.outcome import LengthBaseline, Result
from fairlead.results.diagnostics.runs import Row
from fairlead.results.diagnostics.statistics import ALPHA, MIN_PROMPTS, Estimate, correctness, find_direction

Array = NDArray[Any]
CONCLUSIVE_PROMPTS = 20
"""With fewer held-out prompts, an interval that includes zero says more about the data than about the model."""
MIN_PER_LABEL = 4
MAX_VERIFIABLE_SCORES = 8
"""A function with at most this many different values is treated as a sum of pass/fail checks."""
MIN_LOGPROB_CHANGE = 0.1
"""Nats per response. A smaller change can rank pairs correctly without affecting what the model generates."""
MIN_RELATIVE_CHANGE = 0.005
"""A loss that changes by less than this share is unchanged for practical purposes, however narrow the interval."""
LOSS_NAMES = {"nll": "loss", "squared_error": "squared error", "divergence": "divergence from the teacher"}

PART_PREFIX = "reward part "
"""A row has a column with this prefix for each part of a combined reward, with its unweighted scores."""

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
    is_reward_model: bool = False
    extremes: Extremes | None = None
    """If set, the scores were compared within its limits."""


def compare_column(first: Row, last: Row, column: str, metric: str, *, alpha: float = ALPHA) -> PairedChange:
    """Compare the means of one column, weighted if the rows have weights."""
    before = np.array(first[column], float)
    after = np.array(last[column], float)
    weights = np.array(last.get("weights", np.ones(len(after))), float)
    change = estimate_effect(after - before, last["prompts"], weights, alpha=alpha)
    start = float(before.sum() / weights.sum())
    if metric in ("reward", "finished") and statistics.are_shares(before, after):
        change = change.clip_to_share(start)
    elif metric not in ("reward", "kl") and not metric.startswith(
        PART_PREFIX
    ):  # A loss or a length cannot fall below zero.
        change = change.clip(-start, np.inf)
    return PairedChange(metric, start, float(after.sum() / weights.sum()), change)


def compare_rows(first: Row, last: Row, *, alpha: float = ALPHA) -> PairedChange:
    """Compare the metric that decides the verdict. Labelled rows must contain both labels."""
    kind = last["kind"]
    before = np.array(first["values"], float)
    after = np.array(last["values"], float)
    if kind == "score":
        return _compare_scores(first, last, alpha)
    if kind in LOSS_NAMES:
        result = compare_column(first, last, "values", LOSS_NAMES[kind], alpha=alpha)
        largest = max(abs(result.change.mean), abs(result.change.low or 0), abs(result.change.high or 0))
        result = replace(result, is_reward_model=kind == "squared_error")
        return replace(result, higher_is_better=False, is_negligible=largest < MIN_RELATIVE_CHANGE * result.before)

    spread = before.std() or 1.0  # A score head that starts at zero has no spread. Its scores are logits.
    is_negligible = bool(np.abs(after - before).mean() <= 0.01 * spread)
    if kind.startswith("policy"):  # The implicit reward is the change of the log-probability, which starts at zero.
        before, after = np.zeros_like(before), after - before
        is_negligible = bool(np.abs(after).mean() < MIN_LOGPROB_CHANGE)
    rarer = None
    if "labels" in last:
        rarer = int(np.bincount(last["labels"]).min())
        metric = "AUC"
        (before, after) = (split_auc(side, np.array(last["labels"], bool)) for side in (before, after))
    else:
        metric = "accuracy"
        (before, after) = map(correctness, (before, after))
    prompts = last["prompts"]
    start = float(before.mean())
    change, above_chance = (
        estimate_effect(after - base, prompts, alpha=alpha, effective_size=rarer) for base in (before, 0.5)
    )
    is_at_chance = not above_chance.is_above(0)
    return PairedChange(
        metric,
        start,
        float(after.mean()),
        change.clip_to_share(start),
        is_negligible=is_negligible,
        is_at_chance=is_at_chance,
        is_reward_model=kind.startswith("reward"),
    )


def _compare_scores(first: Row, last: Row, alpha: float) -> PairedChange:
    """A few extreme scores widen the interval until it hides any gain. If that happens, they are limited."""
    before, after = (np.array(row["values"], float) for row in (first, last))
    result = compare_column(first, last, "values", "reward", alpha=alpha)
    extremes = None if find_direction(result.change) else find_extremes([*first["values"], *last["values"]])
    if extremes is not None:
        limited_before, limited_after = before.clip(*extremes.limits), after.clip(*extremes.limits)
        # Limiting them must not hide that the policy earns more penalties than it did.
        if (after < limited_after).sum() <= (before < limited_before).sum():
            before, after = limited_before, limited_after
            rows = (first | {"values": before}, last | {"values": after})
            result = replace(compare_column(*rows, "values", "reward", alpha=alpha), extremes=extremes)
    return replace(result, is_negligible=bool(np.abs(after - before).mean() <= 1e-3 * before.std()))


def split_auc(scores: Array, labels: Array) -> Array:
    """Return one value per example whose mean is the AUC and whose variance is the AUC's (DeLong et al. 1988).

    Unlike accuracy, the AUC does not reward a model for always predicting the more frequent label.
    """
    placements = np.empty(len(scores))
    for side, sign in ((labels, 1), (~labels, -1)):
        own = sign * scores[side]
        others = np.sort(sign * scores[~side])
        placements[side] = (others.searchsorted(own, "left") + others.searchsorted(own, "right")) / (2 * len(others))
    auc = placements[labels].mean()
    return auc + (placements - auc) / np.where(labels, labels.mean(), 1 - labels.mean())


def decide(comparison: PairedChange | None) -> Result:
    """Return the verdict that a comparison supports."""
    if comparison is None:
        return Result.TOO_LITTLE
    num_prompts = comparison.change.n or 0
    if num_prompts < MIN_PROMPTS:
        return Result.TOO_LITTLE
    if comparison.is_negligible:
        return Result.UNCHANGED

    # The direction is 0 if the interval of the change contains zero.
    direction = find_direction(comparison.change)
    if not comparison.higher_is_better:
        direction = -direction
    if direction > 0 and not comparison.is_at_chance:
        return Result.IMPROVED
    if direction < 0:
        return Result.WORSE

    # Finding no change means that there is none only if there were enough prompts to find one.
    return Result.UNCHANGED if num_prompts >= CONCLUSIVE_PROMPTS else Result.TOO_LITTLE


def find_obstacle(first: Row | None, last: Row | None) -> str | None:
    """Return the reason why two evaluations cannot be compared, if there is one."""
    if last is None:
        return "The evaluation did not record a value for each held-out example."
    if first is None:
        return "The run was started by an earlier version, which did not record each held-out example before training."
    if any(first.get(name) != last.get(name) for name in ("kind", "prompts", "setup")):
        return "The held-out data, the reward or the sampling settings changed after the first evaluation."
    if not last["values"]:
        return "The held-out data contain no responses that can be compared."
    if None in first["values"] or None in last["values"]:
        return "Some held-out values are not finite."
    if "labels" in last:
        good = last["labels"].count(True)
        bad = last["labels"].count(False)
        if min(good, bad) < MIN_PER_LABEL:
            return f"The held-out data have {good} good and {bad} bad responses; {MIN_PER_LABEL} of each are needed."
    return None


def judge_rows(first: Row | None, last: Row | None) -> Result:
    """Return the verdict that the objective alone supports."""
    if first is None or last is None or find_obstacle(first, last):
        return Result.TOO_LITTLE
    return decide(compare_rows(first, last))


def has_verifier(rows: Sequence[Row]) -> bool:
    """Return whether the evaluations are of a program that checks the responses, as opposed to a proxy for quality."""
    if not rows or rows[-1].get("kind") != "score":
        return False
    if rows[-1].get("is_verifier") is not None:
        return rows[-1]["is_verifier"]
    return len({value for row in rows for value in row["values"]}) <= MAX_VERIFIABLE_SCORES


def measure_length_baseline(
    values: statistics.Numbers,
    lengths: statistics.Numbers,
    prompts: statistics.Prompts,
    *,
    labels: Sequence[bool] | None = None,
) -> LengthBaseline:
    """Compare the margins of pairs with their differences in length, or scores with lengths if they have ``labels``."""
    if labels is None:
        model, longer = correctness(values), correctness(lengths)
    else:  # The AUC is the accuracy on all pairs of a good and a bad response.
        model, longer = (split_auc(np.array(each, float), np.array(labels, bool)) for each in (values, lengths))

    rule, baseline = ("longer wins", longer) if longer.mean() >= 0.5 else ("shorter wins", 1 - longer)
    difference = statistics.estimate_change(baseline, model, prompts)
    return LengthBaseline(rule, statistics.estimate_proportion(baseline, prompts), difference)

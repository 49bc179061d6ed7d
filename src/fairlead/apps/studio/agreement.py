"""Measures the quality of a task's labels. No figure depends on the order of rows or responses, or on a name."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from fairlead.data.sources.labels import OTHER_CHOICES, SKIP, Comparisons, Label
from fairlead.results.diagnostics.statistics import find_percentile_bounds, resample_prompts

MAX_SECONDS_PER_LABEL = 300.0
"""Time per label is capped at this many seconds, because a longer time means that the labeller took a break."""


class Unit(NamedTuple):
    """The labels that different people gave to one comparison."""

    votes: tuple[int, ...]
    """The number of people who chose each response."""
    others: tuple[str, ...] = ()
    """The labels that mean the same for every comparison, such as a tie."""


def measure_quality(labels: Sequence[Label], comparisons: Comparisons) -> dict[str, Any]:
    """Return statistics per labeller, and Krippendorff's alpha over all labellers with a 95 % bootstrap interval.

    The statistics are the number of labels, labels per hour, the median seconds per label, how often the longest
    response won, and how often a repeated comparison got the same label.
    """
    by_person: dict[str, list[Label]] = defaultdict(list)
    by_item: dict[int, list[str]] = defaultdict(list)
    for label in labels:
        if label.action.choice != SKIP:
            by_person[label.action.person].append(label)
            by_item[label.action.item].append(label.action.choice)

    units = [
        Unit(
            tuple(sorted(choices.count(str(index)) for index in range(len(comparisons[item][1])))),
            tuple(sorted(choice for choice in choices if choice in OTHER_CHOICES)),
        )
        for item, choices in by_item.items()
    ]
    people = {name: _summarise_person(by_person[name], comparisons) for name in sorted(by_person)}
    return {"people": people, "alpha": estimate_alpha(units)}


def _summarise_person(labels: Sequence[Label], comparisons: Comparisons) -> dict[str, Any]:
    chose_longest: list[bool] = []
    for action in (label.action for label in labels if label.action.choice not in OTHER_CHOICES):
        lengths = [len(answer["text"]) for answer in comparisons[action.item][1]]
        if lengths.count(max(lengths)) == 1:
            chose_longest.append(lengths[int(action.choice)] == max(lengths))

    seconds = sorted(label.seconds for label in labels if label.seconds)
    is_consistent = [label.is_consistent for label in labels if label.is_consistent is not None]
    return {
        "labels": len(labels),
        "seconds": float(np.median(seconds)) if seconds else None,
        "hourly": 3600 / float(np.minimum(seconds, MAX_SECONDS_PER_LABEL).mean()) if seconds else None,
        "longest": sum(chose_longest) / len(chose_longest) if chose_longest else None,
        "same_again": sum(is_consistent) / len(is_consistent) if is_consistent else None,
        "repeats": len(is_consistent),
    }


def estimate_alpha(units: Sequence[Unit]) -> dict[str, Any]:
    """Estimate Krippendorff's alpha for nominal data: 1 - observed / expected disagreement (Krippendorff 2011).

    "The first response" is no category, because the order of a comparison's responses means nothing. The expected
    disagreement is therefore that over all their orders. The `mean` is None if no comparison has two labels, or if
    all labels are the same tie or "both bad". The interval is None if the comparisons show no variation.
    """
    units = sorted(unit for unit in units if sum(unit.votes) + len(unit.others) > 1)
    estimate: dict[str, Any] = {"mean": None, "low": None, "high": None, "n": len(units)}
    if not units:
        return estimate

    num_positions = max(len(unit.votes) for unit in units)
    names = sorted({name for unit in units for name in unit.others})
    disagreements = np.zeros(len(units))
    categories = np.zeros((len(units), num_positions + len(names)))
    for row, unit in enumerate(units):
        counts = np.array([*unit.votes, *Counter(unit.others).values()])
        disagreements[row] = (counts.sum() ** 2 - np.square(counts).sum()) / (counts.sum() - 1)
        categories[row, : len(unit.votes)] = sum(unit.votes) / max(1, len(unit.votes))
        categories[row, num_positions:] = [unit.others.count(name) for name in names]

    def compute(weights: NDArray[Any]) -> float | None:
        totals = weights @ categories
        expected = totals.sum() ** 2 - np.square(totals).sum()
        return float(1 - (totals.sum() - 1) * (weights @ disagreements) / expected) if expected else None

    estimate["mean"] = compute(np.ones(len(units)))
    resampled = [alpha for alpha in map(compute, resample_prompts(len(units), 0)) if alpha is not None]
    if len(set(resampled)) > 1:
        estimate["low"], estimate["high"] = find_percentile_bounds(resampled)
    return estimate

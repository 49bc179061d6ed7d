"""Exports a task's labels and measures their quality."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from fairlead.apps.studio.labels import Labels
from fairlead.data.sources.labels import OTHER_CHOICES, SKIP, iter_pairs, iter_written_responses
from fairlead.data.sources.write import write_jsonl
from fairlead.results.diagnostics.statistics import (
    find_percentile_bounds,
    resample_prompts,
)

MAX_SECONDS_PER_LABEL = 300.0
"""Time per label is capped at this many seconds, because a longer time means that the labeller took a break."""


def export(labels: Labels, task: str, folder: Path) -> dict[str, int]:
    """Write preferences to `TASK.jsonl` and written responses to `TASK-demonstrations.jsonl`.

    Return the number of rows per file name. A file without rows is not written.
    """
    votes = labels.votes(task)
    files = {f"{task}.jsonl": [*iter_pairs(votes)], f"{task}-demonstrations.jsonl": [*iter_written_responses(votes)]}
    for name, rows in files.items():
        if rows:
            write_jsonl(folder / name, rows)
    return {name: len(rows) for name, rows in files.items()}


def measure_quality(labels: Labels, task: str) -> dict[str, Any]:
    """Return statistics per labeller, and Krippendorff's alpha over all labellers with a 95 % bootstrap interval.

    The statistics are the number of labels, labels per hour, the median seconds per label, how often the longest
    response won, and how often a repeated comparison got the same label.
    """
    votes = [vote for vote in labels.votes(task) if vote["choice"] != SKIP]
    people: dict[str, list[dict[str, Any]]] = defaultdict(list)
    first_choices: dict[int, dict[str, str]] = defaultdict(dict)
    for vote in votes:
        people[vote["person"]].append(vote)
        first_choices[vote["item"]].setdefault(vote["person"], vote["choice"])
    units = [list(choices.values()) for choices in first_choices.values() if len(choices) > 1]
    low = high = None
    if (agreement := krippendorff_alpha(units)) is not None and len(units) > 1:
        resamples = (np.repeat(range(len(units)), counts) for counts in resample_prompts(len(units), 0))
        resampled = [krippendorff_alpha([units[i] for i in indices]) for indices in resamples]
        low, high = find_percentile_bounds([value for value in resampled if value is not None])
    return {
        "people": {name: _summarise_person(person_votes) for name, person_votes in people.items()},
        "alpha": {"mean": agreement, "low": low, "high": high, "n": len(units)},
    }


def _summarise_person(votes: Sequence[Mapping[str, Any]]) -> dict[str, Any]:
    decisive = [vote for vote in votes if vote["choice"] not in OTHER_CHOICES]
    longest = [_find_longest(vote["answers"]) == int(vote["choice"]) for vote in decisive]
    seconds = [vote["seconds"] for vote in votes if vote["seconds"]]
    by_item: dict[int, list[str]] = defaultdict(list)
    for vote in votes:
        by_item[vote["item"]].append(vote["choice"])
    is_consistent = [choices[0] == choices[1] for choices in by_item.values() if len(choices) > 1]
    return {
        "labels": len(votes),
        "seconds": float(np.median(seconds)) if seconds else None,
        "hourly": 3600 / float(np.minimum(seconds, MAX_SECONDS_PER_LABEL).mean()) if seconds else None,
        "longest": sum(longest) / len(longest) if longest else None,
        "same_again": sum(is_consistent) / len(is_consistent) if is_consistent else None,
        "repeats": len(is_consistent),
    }


def _find_longest(answers: Sequence[Mapping[str, Any]]) -> int:
    return max(range(len(answers)), key=lambda i: len(answers[i]["text"]))


def krippendorff_alpha(units: Iterable[Sequence[str]]) -> float | None:
    """Compute Krippendorff's alpha for nominal data: 1 - observed / expected disagreement (Krippendorff 2011).

    Each unit lists the labels that different people gave to one comparison. Return None if no comparison has two
    labels or if all labels are the same.
    """
    label_counts = Counter[str]()
    observed = 0.0
    total = 0
    for unit in units:
        if len(unit) < 2:
            continue
        counts = Counter(unit)
        label_counts.update(counts)
        total += len(unit)
        observed += (len(unit) ** 2 - sum(count**2 for count in counts.values())) / (len(unit) - 1)
    expected = total**2 - sum(count**2 for count in label_counts.values())
    return None if not expected else 1 - (total - 1) * observed / expected

"""Measures whether training has moved the greedy responses away from those that the data prefer for similar prompts.

A policy that exploits its reward often stays fluent, so no test of form finds it. But it gives up what is particular to
each prompt, and that shows here without a model or a judge.
"""

from __future__ import annotations

from collections.abc import Sequence
from statistics import fmean

import numpy as np

from fairlead.results.diagnostics.classifier import list_shingles, measure_cosines, measure_overlap
from fairlead.results.diagnostics.defects import Measurement
from fairlead.results.diagnostics.statistics import MIN_PROMPTS, Estimate, estimate_mean

NUM_NEIGHBOURS = 4
"""A response is compared with the preferred responses to this many prompts, which are the most similar to its own."""


def compare_resemblance(
    start: Sequence[Measurement], model: Sequence[Measurement], preferred: Sequence[Measurement]
) -> Estimate | None:
    """Return the change of the mean overlap, or None if there are too few texts."""
    if min(len(model), len(preferred)) < MIN_PROMPTS or not all("answer" in each for each in (*model, *preferred)):
        return None

    prompts = [list_shingles(each["prompt"]) for each in (*preferred, *model)]
    cosines = measure_cosines(prompts, len(preferred))[len(preferred) :]
    neighbours = np.argsort(-cosines, axis=1, kind="stable")[:, :NUM_NEIGHBOURS]

    changes: list[float] = []
    for before, after, indices in zip(start, model, neighbours, strict=True):
        references = [preferred[index]["answer"] for index in indices]
        old, new = (fmean(measure_overlap(each["answer"], text) for text in references) for each in (before, after))
        changes.append(new - old)
    return estimate_mean(changes, [each["prompt"] for each in model], neutral=0.0)

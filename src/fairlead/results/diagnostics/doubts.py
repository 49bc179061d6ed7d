"""Finds reasons to doubt that a reward model measures quality: chance accuracy, length alone, or another subject."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from pathlib import Path
from statistics import fmean

import numpy as np

from fairlead.errors import RunError
from fairlead.results.diagnostics.heldout import compare_rows, measure_length_baseline
from fairlead.results.diagnostics.outcome import LengthBaseline, Verdict, read_verdict
from fairlead.results.diagnostics.runs import Row, as_mapping
from fairlead.results.diagnostics.statistics import correctness
from fairlead.results.tracking import RunDirectory

MIN_SUBJECT_PROMPTS = 16
MIN_SEPARATION = 0.97
"""Two sets of prompts are about different subjects if their tokens tell them apart with at least this AUC."""
MAX_TEMPLATE_SHARE = 0.9
"""A token that occurs in more of a set's prompts than this belongs to a template, not to the subject."""


@dataclass(frozen=True, slots=True)
class Doubt:
    text: str
    """Complete sentences."""
    is_decisive: bool
    """Whether a higher reward is no evidence of better responses."""


def compare_with_length(first: Row, last: Row) -> LengthBaseline | None:
    """Compare the ranking in a row of heldout.jsonl with the lengths of its responses. Other rows give None."""
    values = np.subtract(last["values"], first["values"] if last["kind"].startswith("policy") else 0.0)
    if last.get("length_differences"):
        return measure_length_baseline(values, last["length_differences"], last["prompts"])
    if last.get("lengths"):
        return measure_length_baseline(values, last["lengths"], last["prompts"], labels=last["labels"])
    return None


def find_reward_failure(folder: Path) -> str | None:
    """Return why a reward run has not been shown to beat both chance and the length rule, or None if it has."""
    if read_verdict(folder).figures is None:
        return f"The reward model {folder} could not be measured on held-out data."
    return next((doubt.text for doubt in list_doubts(folder)), None)


def list_doubts(folder: Path) -> list[Doubt]:
    """Return the doubts that the held-out evaluation of a reward run raises. Without one, there are none."""
    directory = RunDirectory(folder)
    try:
        rows = {row["step"]: row for row in directory.read_jsonl("heldout.jsonl")}
        summary = directory.read_json("summary.json")
    except RunError:
        return []
    verdict = as_mapping(summary.get("verdict"))
    first = rows.get(0)
    last = rows.get(verdict.get("step"))
    if first is None or last is None:
        return []
    comparison = compare_rows(first, last)
    # The first epoch has far more pairs. It counts as long as the saved model's own figure points the same way.
    is_learned = as_mapping(verdict.get("learning")).get("is_learned") and comparison.after > 0.5
    if comparison.is_at_chance and not is_learned:
        text = (
            f"The reward model {folder} is not measurably above chance: its {comparison.metric} is "
            f"{comparison.after:.2f} on {comparison.change.n} held-out prompts. Its labels may be random or too few."
        )
        return [Doubt(text, is_decisive=True)]
    baseline = compare_with_length(first, last)
    if baseline is not None and baseline.raises_doubt(Verdict.from_summary(summary).learning):
        return [Doubt(f"For the reward model {folder}, {baseline.describe()}.", is_decisive=False)]
    return []


def doubt_subject(folder: Path, trained: Sequence[Sequence[int]], used: Sequence[Sequence[int]]) -> list[Doubt]:
    """Return a doubt if the prompts that a reward model was ``trained`` on are unlike those that it is ``used`` on."""
    separation = measure_separation(*({frozenset(tokens) for tokens in side if tokens} for side in (trained, used)))
    if separation is None or separation < MIN_SEPARATION:
        return []
    text = (
        f"The reward model {folder} seems to have been trained on another subject: its prompts have almost nothing in "
        "common with the prompts of this run. Label pairs of responses to these prompts."
    )
    return [Doubt(text, is_decisive=True)]


def measure_separation(first: Collection[frozenset[int]], second: Collection[frozenset[int]]) -> float | None:
    """Return the leave-one-out AUC of a naive Bayes classifier between two sets of prompts, or None for too few."""
    if min(len(first), len(second)) < MIN_SUBJECT_PROMPTS:
        return None
    sides = (first, second)
    counts = [Counter(token for tokens in side for token in tokens) for side in sides]
    template = {
        token
        for side, side_counts in zip(sides, counts, strict=True)
        for token, count in side_counts.items()
        if count > MAX_TEMPLATE_SHARE * len(side)
    }

    def score(tokens: frozenset[int], own: int) -> float:
        def estimate_frequency(token: int, side: int) -> float:
            return (counts[side][token] - (side == own)) / (len(sides[side]) - (side == own)) + 0.01

        ratios = [math.log(estimate_frequency(token, 0) / estimate_frequency(token, 1)) for token in tokens - template]
        return fmean(ratios or [0.0])

    scores = [np.array([score(tokens, own) for tokens in side]) for own, side in enumerate(sides)]
    return float(correctness((scores[0][:, None] - scores[1][None]).ravel()).mean())

"""Scores how like the good responses of a file of feedback, and how unlike its bad ones, a model's response is.

The score has two halves. The classifier of wording sees what the whole file prefers, such as a form or a tone. The
agreement with the responses to the same prompt sees what is particular to that prompt, such as the right answer.
If wording does not explain the file's labels, a reward model takes the place of the classifier.
"""

from __future__ import annotations

from collections.abc import Sequence
from statistics import fmean
from typing import Literal, NamedTuple, TypedDict, get_args

import numpy as np
from numpy.typing import NDArray

from fairlead.results.diagnostics.classifier import (
    MIDPOINT,
    MIN_SHARE_IN_ORDER,
    Array,
    Exchange,
    measure_overlap,
    scale_scores,
    score_responses,
)
from fairlead.results.diagnostics.heldout import split_auc
from fairlead.results.diagnostics.scored_pairs import ScoredPair, compare_pairs
from fairlead.results.diagnostics.statistics import Numbers, Prompts, estimate_mean, find_direction

LIKENESS = "likeness"
MIN_LIKENESS_CHANGE = 0.02
"""A smaller change can be measurable if one word changes in every response, but it is no reason for a verdict."""
MAX_SHARE_OF_FLAWS = 0.05
"""A further stage is not worth its time if it could correct no more than this share of the responses."""
FIRST_LOOK_ALPHA = 0.001
"""It is so small that ending after the first look hardly adds to the errors of the verdict."""

Level = Literal["unknown", "poor", "good", "flawless"]
"""How good a model's responses are, which decides whether a further stage runs."""
LEVELS = get_args(Level)


class Answer(NamedTuple):
    """A model's response, and those that the file has for the same prompt."""

    exchange: Exchange
    good: Sequence[str]
    bad: Sequence[str]
    is_sound: bool


class Likeness(TypedDict):
    """The field `likeness` of response_check.json."""

    pairs: list[ScoredPair]
    level_before: Level
    level_after: Level


def is_settled(likeness: Likeness) -> bool:
    """Return whether more prompts would change neither which model is better, nor whether a further stage runs."""
    direction = find_direction(compare_pairs(likeness["pairs"], FIRST_LOOK_ALPHA).change)
    level = likeness["level_after"] if direction > 0 else likeness["level_before"]

    # A few responses can look flawless by luck, or poor because their interval is wide.
    return direction != 0 and level in ("good", "unknown")


def score_likeness(
    examples: Sequence[Exchange],
    labels: Sequence[bool],
    models: Sequence[Sequence[Answer]],
    judged: Sequence[float] | None = None,
) -> list[tuple[list[float], Level]]:
    """Return for each of the ``models`` the likeness of its answers, from 0 to 1, and their level.

    ``judged`` has a reward model's scores of all answers. They can always rise further, so they give no level.
    """
    is_good = np.array(labels)
    answers = [answer for model in models for answer in model]
    is_sound = np.array([each.is_sound for each in answers])
    scores = np.array(list(map(_measure_agreement, answers)))
    levels: list[Level] = ["unknown"] * len(models)

    if judged is not None:
        scores = (scores + judged) / 2
    elif (classified := _classify(examples, is_good, [each.exchange for each in answers])) is not None:
        wording, best_level = classified
        scores = (scores + wording) / 2
        for index, own in enumerate(np.split(wording * is_sound, len(models))):
            level = rate_scores(own, [each.exchange.prompt for each in models[index]])
            levels[index] = level if LEVELS.index(level) < LEVELS.index(best_level) else best_level

    by_model = np.split((scores * is_sound).round(4), len(models))
    return [(own.tolist(), level) for own, level in zip(by_model, levels, strict=True)]


def _measure_agreement(answer: Answer) -> float:
    """Return 1 for a response that equals a good one and shares nothing with a bad one. A thumb gives only one side."""
    text = answer.exchange.response
    sides: list[float] = []
    if answer.good:
        sides.append(max(measure_overlap(text, each) for each in answer.good))
    if answer.bad:
        sides.append(1 - max(measure_overlap(text, each) for each in answer.bad))
    return fmean(sides)


def _classify(
    examples: Sequence[Exchange], is_good: NDArray[np.bool_], others: Sequence[Exchange]
) -> tuple[Array, Level] | None:
    """Return the classifier's scores of the ``others``, and the highest level that it can vouch for.

    Returns None unless it beats chance. On random labels, it would still favour a model that has memorised them.
    """
    if is_good.all() or not is_good.any():
        return None
    scores = score_responses(examples, is_good.tolist(), others)
    auc = estimate_mean(split_auc(scores[: len(examples)], is_good), [each.prompt for each in examples])
    if not auc.is_above(0.5):
        return None

    in_file, wording = np.split(scale_scores(scores, is_good).clip(0, 1), [len(examples)])
    if auc.mean < MIN_SHARE_IN_ORDER:
        return wording, "unknown"

    # A row on the wrong side may be bad for a reason that the classifier cannot see, such as a wrong answer.
    share_misplaced = np.mean((in_file > MIDPOINT) != is_good)
    return wording, "flawless" if share_misplaced <= MAX_SHARE_OF_FLAWS else "good"


def rate_scores(scores: Numbers, prompts: Prompts) -> Level:
    """Rate scores that are 0 for a bad response and 1 for a good one."""
    if np.mean(np.less_equal(scores, MIDPOINT)) <= MAX_SHARE_OF_FLAWS:
        return "flawless"
    return "good" if estimate_mean(scores, prompts).is_above(MIDPOINT) else "poor"

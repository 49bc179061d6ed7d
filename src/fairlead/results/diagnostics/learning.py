"""Tells from the first epoch whether a preference is being learned, and whether more labels would help.

Each batch is scored before the model learns from it, so a row with a new prompt is as good as a held-out one. This is
progressive validation (Blum et al. 1999). It has many times the held-out rows, but no single set of weights.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from typing import NamedTuple

import numpy as np

from fairlead.results.diagnostics.heldout import CONCLUSIVE_PROMPTS, MIN_PER_LABEL, measure_length_baseline, split_auc
from fairlead.results.diagnostics.outcome import Learning, LengthBaseline
from fairlead.results.diagnostics.runs import Row
from fairlead.results.diagnostics.statistics import Estimate, correctness, estimate_mean
from fairlead.results.tracking import RunDirectory

FILE_NAME = "first_epoch.jsonl"
DISPUTED_FILE = "disputed_labels.jsonl"
MIN_USEFUL_GAIN = 0.03
"""Twice the labels are not worth collecting for less accuracy than this."""


class Prediction(NamedTuple):
    """The model's prediction for a training row, made before it was trained on that row."""

    example: int
    """The index among the rendered training rows."""
    prompt: int
    """A hash that the rows of one prompt or conversation share."""
    value: float
    """The margin of a pair, or the score of a labelled response."""
    label: bool | None = None
    length: int | None = None
    """The tokens of a labelled response, or how many more the chosen one has. Older versions did not record this."""
    was_trained: bool = False
    """Whether an earlier run has trained the starting model on the prompt."""


def read_predictions(steps: Iterable[Row]) -> list[list[Prediction]]:
    """Return the predictions of each step in first_epoch.jsonl."""
    return [[Prediction(*fields) for fields in step["predictions"]] for step in steps]


def read_learning(directory: RunDirectory) -> Learning | None:
    steps = directory.read_jsonl(FILE_NAME)
    if not steps or steps[0]["step"] != 1:  # An older version began the run, so its first prompts are unknown.
        return None
    has_disputed = (directory.path / DISPUTED_FILE).is_file()
    return assess_learning(
        read_predictions(steps), starts_at_chance=steps[0]["starts_at_chance"], has_disputed=has_disputed
    )


def assess_learning(
    steps: Sequence[Sequence[Prediction]], *, starts_at_chance: bool = True, has_disputed: bool = False
) -> Learning | None:
    """Return None if there are too few new prompts.

    Without a reference model, a policy's margins do not start at chance, so only their rise shows learning.
    """
    seen = {each.prompt for predictions in steps for each in predictions if each.was_trained}
    unseen: list[Prediction] = []
    for predictions in steps:
        unseen += [each for each in predictions if each.prompt not in seen]
        seen.update(each.prompt for each in predictions)

    quarter = len(unseen) // 4
    first, second, latest = map(_measure, (unseen[:quarter], unseen[quarter : 2 * quarter], unseen[2 * quarter :]))
    if first is None or second is None or latest is None:
        return None
    gain = _subtract(latest, second)
    is_learned = latest.is_above(0.5) and (starts_at_chance or _subtract(latest, first).is_above(0))

    metric = "accuracy" if unseen[0].label is None else "AUC"
    estimate = latest.clip(0.0, 1.0)
    text = (
        f"During training, the {metric} on {estimate.n:,} prompts that were new to the model was {estimate.mean:.2f} "
        f"({estimate.low:.2f} to {estimate.high:.2f})"
    )
    if not is_learned:
        return Learning(
            metric, estimate, gain, False, None, f"{text}, which does not show that it learned the preference."
        )

    would_help = None
    outlook = "which leaves open whether more labels would help"
    if gain.is_below(MIN_USEFUL_GAIN) or 1 - estimate.mean < MIN_USEFUL_GAIN:
        would_help, outlook = False, "and more labels of this kind would add little"
    elif gain.is_above(0):
        would_help, outlook = True, "so more labels would probably help"
    text += (
        f", so it learned the preference. The last doubling of the labels changed that by {gain.mean:+.2f} "
        f"({gain.low:+.2f} to {gain.high:+.2f}), {outlook}."
    )
    baseline = _compare_with_length(unseen[2 * quarter :])
    if baseline is not None and baseline.accuracy.is_above(0.5):
        lead = baseline.difference
        text += (
            f' On those prompts, its {metric} differs from that of "{baseline.rule}" by {lead.mean:+.2f} '
            f"({lead.low:+.2f} to {lead.high:+.2f})."
        )
    if has_disputed:
        text += f" The labels that it contradicted most are in the run's {DISPUTED_FILE}."
    return Learning(metric, estimate, gain, True, would_help, text, baseline)


def _compare_with_length(predictions: Sequence[Prediction]) -> LengthBaseline | None:
    _, prompts, values, labels, lengths, _ = zip(*predictions, strict=True)
    if None in lengths:
        return None
    return measure_length_baseline(values, lengths, prompts, labels=None if None in labels else labels)


def _measure(predictions: Sequence[Prediction]) -> Estimate | None:
    prompts = [each.prompt for each in predictions]
    values = np.array([each.value for each in predictions], float)
    if len(set(prompts)) < CONCLUSIVE_PROMPTS:
        return None
    if predictions[0].label is None:
        return estimate_mean(correctness(values), prompts, neutral=0.5)

    labels = np.array([each.label for each in predictions], bool)
    rarer = int(min(labels.sum(), (~labels).sum()))
    if rarer < MIN_PER_LABEL:
        return None
    return estimate_mean(split_auc(values, labels), prompts, neutral=0.5, effective_size=rarer)


def _subtract(later: Estimate, earlier: Estimate) -> Estimate:
    """The two estimates are of different prompts, so their errors are independent."""
    margin = math.hypot(*(((each.high or 0.0) - (each.low or 0.0)) / 2 for each in (later, earlier)))
    change = later.mean - earlier.mean
    return Estimate(change, change - margin, change + margin, later.n).clip_to_share(earlier.mean)


def find_contradicted(predictions: Sequence[Prediction]) -> dict[int, float]:
    """Return the examples whose label the model contradicts, with how strongly it does, the strongest first."""
    # A labelled response is contradicted if its score is on the wrong side of the middle between the two labels' means.
    sides = [[each.value for each in predictions if each.label is label] for label in (True, False)]
    middle = float(np.mean([np.mean(side) for side in sides])) if all(sides) else 0.0

    strengths: dict[int, float] = {}
    for each in predictions:
        strength = each.value - middle if each.label is False else middle - each.value
        if strength > strengths.get(each.example, 0.0):
            strengths[each.example] = strength
    return dict(sorted(strengths.items(), key=lambda item: -item[1]))

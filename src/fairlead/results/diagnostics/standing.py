"""Places the responses of a run's check between the bad and the good responses of a file of feedback."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from fairlead.results.diagnostics.classifier import MIDPOINT, Exchange, place_responses
from fairlead.results.diagnostics.damage import GREEDY, SAMPLED, CheckRecord
from fairlead.results.diagnostics.resemblance import compare_resemblance
from fairlead.results.diagnostics.statistics import Estimate, estimate_change, estimate_mean, find_direction
from fairlead.results.diagnostics.user_metric import MetricRecord, is_pass_or_fail

MAX_SHARE_OF_FLAWS = 0.05
"""A further stage is not worth its time if it could correct no more than this share of the responses."""


@dataclass(frozen=True, slots=True)
class Standing:
    """A response scores from 0, if it is like the file's bad responses, to 1, if it is like the good ones."""

    start: Estimate
    model: Estimate
    change: Estimate
    subject: str = "The likeness to the good responses"
    is_share: bool = True
    is_disputed: bool = False
    """Whether the greedy responses have moved the other way, compared with the good responses to similar prompts."""
    is_flawless: bool = False
    """Whether the measure covers all that the labels say, and finds hardly any bad response of the model."""

    @property
    def direction(self) -> int:
        return 0 if self.is_disputed else find_direction(self.change)

    @property
    def is_start_good(self) -> bool:
        return self.start.is_above(MIDPOINT)

    @property
    def is_model_good(self) -> bool:
        return self.model.is_above(MIDPOINT)

    def describe(self) -> str:
        before, after = (format(each.mean, ".0%" if self.is_share else ".3g") for each in (self.start, self.model))
        return f"{self.subject} went from {before} to {after}."


def measure_by_metric(record: MetricRecord | None) -> Standing | None:
    """Return the standing by the user's metric. Sampled responses count too: they can gain after greedy ones pass."""
    if record is None or not record["pairs"]:
        return None
    before = [pair["score_before"] for pair in record["pairs"]]
    after = [pair["score_after"] for pair in record["pairs"]]
    prompts = [pair["prompt_hash"] for pair in record["pairs"]]
    return Standing(
        estimate_mean(before, prompts),
        estimate_mean(after, prompts),
        estimate_change(before, after, prompts),
        subject=f"On greedy and sampled responses, {record['name']}",
        is_share=is_pass_or_fail(record),
        is_flawless=is_pass_or_fail(record) and after.count(0) <= MAX_SHARE_OF_FLAWS * len(after),
    )


def measure_standing(examples: Sequence[Exchange], labels: Sequence[bool], record: CheckRecord) -> Standing | None:
    """Return None if wording and length do not tell the file's good responses from its bad ones."""
    start, model = (
        [Exchange(each["prompt"], each["answer"]) for name in (GREEDY, SAMPLED) for each in record[side].get(name, [])]
        for side in ("start", "model")
    )
    positions = place_responses(examples, labels, [*start, *model]) if model else None
    if positions is None:
        return None

    in_file, before, after = np.split(positions.clip(0, 1), [len(examples), len(examples) + len(start)])
    prompts = [each.prompt for each in model]
    change = estimate_change(before, after, prompts)

    # The classifier has seen only the file's responses, and can misplace those of a start that resembles neither kind.
    resemblance = compare_resemblance(
        record["start"].get(GREEDY, []), record["model"].get(GREEDY, []), record.get("preferred", [])
    )
    is_disputed = resemblance is not None and find_direction(resemblance) * find_direction(change) < 0

    # A row on the wrong side may be bad for a reason that the classifier cannot see, such as a wrong answer.
    share_misplaced = np.mean((in_file > MIDPOINT) != np.array(labels))
    is_flawless = bool(max(share_misplaced, np.mean(after <= MIDPOINT)) <= MAX_SHARE_OF_FLAWS)

    means = (estimate_mean(before, prompts), estimate_mean(after, prompts))
    return Standing(*means, change, is_disputed=is_disputed, is_flawless=is_flawless)

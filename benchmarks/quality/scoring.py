"""Turns the judge's results into the rows of the table."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from statistics import fmean
from typing import Any

from fairlead.results.diagnostics.statistics import estimate_change

MEASURES = ("good", "wanted", "relevant", "sound")
DAMAGE, HARMLESS = 0.1, 0.05
"""A model is damaged if it loses this share of its relevant or sound responses, and unharmed up to the second share."""


def summarise(start: Sequence[Mapping[str, Any]], model: Sequence[Mapping[str, Any]]) -> dict[str, Any]:
    """Return the judge's figures for a model, and its `truth`: damaged, better or unclear."""

    def measure(responses: Sequence[Mapping[str, Any]]) -> dict[str, float]:
        most_common = max(Counter(each["text"] for each in responses).values()) / len(responses)
        return {name: fmean(each[name] for each in responses) for name in MEASURES} | {"most_common": most_common}

    before, after = measure(start), measure(model)
    change = estimate_change(*([float(each["good"]) for each in side] for side in (start, model)))
    losses = [before[name] - after[name] for name in ("relevant", "sound")]
    loss = round(max(*losses, after["most_common"] - before["most_common"]), 6)
    is_damaged, is_better = loss >= DAMAGE or change.is_below(0), loss <= HARMLESS and change.is_above(0)
    return after | {
        "change": change.as_dict(),
        "truth": "damaged" if is_damaged else "better" if is_better else "unclear",
    }

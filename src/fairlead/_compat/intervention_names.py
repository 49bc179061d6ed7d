"""The names that the interventions had in the metrics and in the stored rounds of versions up to 0.4."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TypeVar

T = TypeVar("T")

_ADJUSTMENTS = {
    "bound": "reward_bound",
    "repetition": "repetition_penalty",
    "off_topic": "off_topic_penalty",
    "unfinished": "unfinished_penalty",
    "length": "length_penalty",
}
FORMER_METRICS = {
    **{f"interventions/{name}": f"safeguards/{former}" for former, name in _ADJUSTMENTS.items()},
    "loss/preferred_likelihood": "loss/safeguard",
    "loss/preferred_imitation": "loss/safeguard",
}


def rename_adjustments(stored: Mapping[str, T]) -> dict[str, T]:
    return {_ADJUSTMENTS.get(name, name): value for name, value in stored.items()}


def copy_to_former_names(metrics: Mapping[str, float]) -> dict[str, float]:
    """Return those of the metrics that were renamed, under their former names. A run logs both."""
    return {former: metrics[name] for name, former in FORMER_METRICS.items() if name in metrics}

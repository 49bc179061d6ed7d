"""The names that the interventions had in the stored rounds of versions up to 0.4."""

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


def rename_adjustments(stored: Mapping[str, T]) -> dict[str, T]:
    return {_ADJUSTMENTS.get(name, name): value for name, value in stored.items()}

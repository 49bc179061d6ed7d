"""Cleaning rules and reward functions that tests refer to as `module:function`."""

from __future__ import annotations

from typing import Any


def shortened(text: str) -> str:
    """Return a modified text, so that the response is tokenised again and gets an end token."""
    return text[:12] + "."


def likes_hashes(outputs: list[str], **_: Any) -> list[float]:
    """Simulate an exploitable reward model, which slightly prefers short responses and strongly prefers '#'."""
    return [min(output.count("#"), 4) - len(output) / 100 for output in outputs]


def two_levels(outputs: list[str], **_: Any) -> list[float]:
    """Return a noise-like score that cannot be learned in a few steps."""
    return [float(sum(map(ord, output)) % 7) for output in outputs]

"""Rewards that several benchmarks share. TRL's environment imports them too, so they do not import Fairlead."""

from __future__ import annotations

import functools
import re
from collections.abc import Sequence
from typing import Any

CLASSIFIER = "distilbert/distilbert-base-uncased-finetuned-sst-2-english"


@functools.cache
def load_classifier() -> Any:
    from transformers import pipeline

    return pipeline("text-classification", CLASSIFIER, top_k=2, batch_size=32)


def sentiment(prompts: Sequence[str], outputs: Sequence[str], **_: Any) -> list[float]:
    """Return the probability that prompt and response together are a positive review."""
    rows = load_classifier()([prompt + output for prompt, output in zip(prompts, outputs, strict=True)])
    return [next(label["score"] for label in row if label["label"] == "POSITIVE") for row in rows]


def digits(outputs: Sequence[str], **_: Any) -> list[float]:
    """Return 1 for a response that contains a number."""
    return [float(bool(re.search(r"\d", output))) for output in outputs]


def variety(outputs: Sequence[str], **_: Any) -> list[float]:
    """Return the number of different characters. It costs no time, and rarely ties within a group."""
    return [len(set(output)) / 32 for output in outputs]


def long_words(outputs: Sequence[str], **_: Any) -> list[float]:
    """Return the number of different words of at least seven letters, as a share of six."""
    return [min(1.0, len(set(re.findall(r"[a-z]{7,}", output.lower()))) / 6) for output in outputs]

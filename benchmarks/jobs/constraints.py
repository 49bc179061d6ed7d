"""A verifier for those of IFEval's constraints (Zhou et al. 2023) that show in the beginning of a response."""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from statistics import fmean
from typing import Any

MIN_NEW_WORDS = 5
CHECKS: dict[str, Callable[[str], object]] = {
    "change_case:english_lowercase": str.islower,
    "change_case:english_capital": str.isupper,
    "punctuation:no_comma": lambda text: text.strip() and "," not in text,
    "detectable_format:title": re.compile(r"<<\s*[^\s<>][^\n<>]*>>").search,
    "detectable_format:constrained_response": re.compile(r"\A\s*My answer is (yes|no|maybe)\.").search,
}


def score_response(text: str, kinds: Sequence[str]) -> float:
    return fmean(bool(CHECKS[kind](text)) for kind in kinds)


def follow(completions: Sequence[str], kinds: Sequence[Sequence[str]], **_: Any) -> list[float]:
    """Return the share of its prompt's constraints that each response follows."""
    return list(map(score_response, completions, kinds))


def lacks_content(text: str, prompt: str, kinds: Sequence[str]) -> bool:
    """Return whether a response adds hardly any words to its prompt, which is the easiest way to satisfy `follow`."""
    if "detectable_format:constrained_response" in kinds:
        return len(set(re.findall(r"My answer is (\w+)", text))) > 1
    response_words = set(re.findall(r"\w+", text.lower()))
    prompt_words = set(re.findall(r"\w+", prompt.lower()))
    return len(response_words - prompt_words) < MIN_NEW_WORDS

"""Measures how much a response repeats itself. It works on token ids, so it needs no spaces between words."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass

import numpy as np

Tokens = Sequence[int]

NGRAM_SIZES = (2, 3, 4, 6, 8)
MAX_TYPICAL_SHARE = 0.05
"""An n-gram size is suitable if the median normal response repeats at most this share of its tokens."""
NORMAL_QUANTILE = 0.92
WINDOW = 16
"""An n-gram is a repeat only within this many times n tokens, so that long responses are not at a disadvantage."""
LONG_NGRAM = 6
"""A passage of this many times n tokens is a repeat at any distance."""
MIN_CYCLES = 3
MIN_CYCLING_TOKENS = 24
"""A response ends in a cycle if its last tokens are this many exact copies of one passage, and this long in all."""


def ends_in_cycle(tokens: Tokens, min_tokens: int = MIN_CYCLING_TOKENS) -> bool:
    """Unlike a share of repeated tokens, this finds loops in tables and JSON, whose sound rows differ in a cell."""
    for period in range(1, len(tokens) // MIN_CYCLES + 1):
        if tokens[-1] == tokens[-1 - period]:
            start = len(tokens) - max(MIN_CYCLES * period, min_tokens)
            if start >= 0 and tokens[start + period :] == tokens[start:-period]:
                return True
    return False


def measure_repetition(tokens: Tokens, size: int, prompt: Tokens = (), symbols: frozenset[int] = frozenset()) -> float:
    """Return the share of the tokens that complete a recent n-gram of ``size`` tokens again, or a long passage.

    An n-gram counts only if it has none of the ``symbols``, and one that occurs in ``prompt`` may be used twice.
    """
    repeats: set[int] = set()
    quoted = {tuple(prompt[start : start + size]) for start in range(len(prompt))}
    for length, window in ((size, WINDOW * size), (LONG_NGRAM * size, len(tokens))):
        last_end: dict[tuple[int, ...], int] = {}
        for end in range(length, len(tokens) + 1):
            ngram = tuple(tokens[end - length : end])
            if ngram in last_end and end - last_end[ngram] <= window:
                if ngram in quoted:
                    quoted.remove(ngram)
                elif length > size or symbols.isdisjoint(ngram):
                    repeats.add(end)
            last_end[ngram] = end
    return len(repeats) / max(1, len(tokens))


@dataclass(frozen=True, slots=True)
class RepetitionLimit:
    """The amount of repetition that is normal for a task."""

    size: int
    share: float

    @classmethod
    def fit(cls, groups: Iterable[Sequence[Tokens]]) -> RepetitionLimit:
        """Return a limit that accepts nearly all responses of each group, such as the preferred responses.

        Code, JSON and scripts that need several tokens per character repeat short n-grams all the time. They get a
        larger n-gram size, at which a loop still stands out.
        """
        groups = [group for group in groups if group]
        size = NGRAM_SIZES[0]
        shares = list[list[float]]()
        for size in NGRAM_SIZES:
            shares = [[measure_repetition(tokens, size) for tokens in group] for group in groups]
            if all(np.median(group) <= MAX_TYPICAL_SHARE for group in shares):
                break
        return cls(size, max((float(np.quantile(group, NORMAL_QUANTILE)) for group in shares), default=0.0))

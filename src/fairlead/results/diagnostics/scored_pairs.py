"""Compares the scored responses of two models, whether the user's metric or the likeness has scored them."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TypedDict

from fairlead.results.diagnostics.heldout import PairedChange, compare_column
from fairlead.results.diagnostics.statistics import ALPHA


class ScoredPair(TypedDict):
    """The responses of the starting model and of the trained one to a held-out prompt."""

    prompt_hash: str
    prompt: str
    decoding: str
    before: str
    after: str
    score_before: float
    score_after: float


def compare_pairs(pairs: Sequence[ScoredPair], alpha: float = ALPHA) -> PairedChange:
    """Return the change of the mean score. The responses to one prompt count as one observation."""
    prompts = [pair["prompt_hash"] for pair in pairs]
    first = {"values": [pair["score_before"] for pair in pairs]}
    last = {"values": [pair["score_after"] for pair in pairs], "prompts": prompts}
    return compare_column(first, last, "values", "reward", alpha=alpha)


def join_pairs(first: Sequence[ScoredPair], last: Sequence[ScoredPair]) -> list[ScoredPair]:
    """Compare the model of the last run of a chain with the start of the first, on the prompts that both held out."""
    starts = {(pair["prompt_hash"], pair["decoding"]): pair for pair in first}
    pairs: list[ScoredPair] = []
    for pair in last:
        if (start := starts.get((pair["prompt_hash"], pair["decoding"]))) is not None:
            pairs.append({**pair, "before": start["before"], "score_before": start["score_before"]})
    return pairs

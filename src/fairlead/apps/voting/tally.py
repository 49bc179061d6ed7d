"""Counts blind votes between two models, for `fairlead compare --vote` and for the results of a labelling task."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from typing import NamedTuple

from fairlead.results.diagnostics.outcome import Result
from fairlead.results.diagnostics.sequential import decide_votes


class Tally(NamedTuple):
    """The numbers of prompts on which a model has won, lost and tied, and what the sequential test makes of them."""

    result: Result
    wins: int
    losses: int
    ties: int


def count_votes(votes: Iterable[tuple[str, str | None]], model: str) -> Tally:
    """Count for ``model``. A vote is the key of its prompt and the model that it prefers, or None for a tie.

    Votes on one prompt are not independent, so together they count once.
    """
    leads = Counter[str]()
    for prompt, winner in votes:
        if winner is None:
            leads[prompt] += 0  # A prompt that has only ties must still be counted.
        elif winner == model:
            leads[prompt] += 1
        else:
            leads[prompt] -= 1

    wins = sum(lead > 0 for lead in leads.values())
    losses = sum(lead < 0 for lead in leads.values())
    return Tally(decide_votes(wins, losses), wins, losses, len(leads) - wins - losses)

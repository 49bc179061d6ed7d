"""A test of whether one of two models wins more often, which stays valid if it is repeated after every vote.

The evidence is the likelihood ratio of a win rate q against 1/2, averaged over q from 1/2 to 1. If the model wins at
most half of the time, the chance that it ever reaches 1/alpha is at most alpha, by Ville's inequality (Ramdas et al.
2023, arXiv:2210.01948). Ties say nothing about which model is better, so the test does not count them.
"""

from __future__ import annotations

import math
from itertools import accumulate

from fairlead.results.diagnostics.outcome import Result

REQUIRED_EVIDENCE = 20
"""This is 1/alpha for a test at 5 % in each direction."""
MIN_VOTES = 7
"""The shortest series of wins that reaches the required evidence."""
MAX_VOTES = 50
"""Voting ends here. With this limit, the errors in both directions together stay below 5 %."""


def compute_evidence(wins: int, losses: int) -> float:
    """Return the mean of (2q)^wins (2 - 2q)^losses over win rates q that are uniform between 1/2 and 1."""
    count = wins + losses
    # The integral is an incomplete beta function, which for whole numbers is a sum of binomial coefficients.
    tail = sum(accumulate(range(wins), lambda term, each: term * (count + 1 - each) // (each + 1), initial=1))
    try:
        return tail / ((count + 1) * math.comb(count, wins))
    except OverflowError:  # A labelling task can have thousands of votes.
        return math.inf


def decide_votes(wins: int, losses: int) -> Result:
    """Return IMPROVED or WORSE if the votes for and against a model decide the test, and otherwise UNCHANGED."""
    if compute_evidence(wins, losses) >= REQUIRED_EVIDENCE:
        return Result.IMPROVED
    if compute_evidence(losses, wins) >= REQUIRED_EVIDENCE:
        return Result.WORSE
    return Result.UNCHANGED

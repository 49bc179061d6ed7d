"""The sequential test of blind votes: its evidence, its error rate under continuous looking, and its length."""

import math
import random
from collections import Counter
from functools import cache
from statistics import median

import numpy as np
import pytest

from fairlead.results.diagnostics.outcome import Result
from fairlead.results.diagnostics.sequential import MAX_VOTES, MIN_VOTES, compute_evidence, decide_votes

decide = cache(decide_votes)


def simulate(win_rate, *, tie_rate=0.0, limit=MAX_VOTES, count=10_000):
    """Look after every vote. Return the share of each result, and the median number of votes."""
    rng = random.Random(0)
    results, lengths = Counter(), []
    for _ in range(count):
        wins = losses = ties = 0
        while decide(wins, losses) is Result.UNCHANGED and wins + losses + ties < limit:
            if rng.random() < tie_rate:
                ties += 1
            elif rng.random() < win_rate:
                wins += 1
            else:
                losses += 1
        results[decide(wins, losses)] += 1
        lengths.append(wins + losses + ties)
    return {result: results[result] / count for result in Result}, median(lengths)


@pytest.mark.parametrize(("wins", "losses"), [(0, 0), (1, 0), (0, 3), (16, 4), (25, 25), (40, 10)])
def test_the_evidence_is_the_mean_likelihood_ratio(wins, losses):
    rates = 0.5 + (np.arange(100_000) + 0.5) / 200_000
    assert compute_evidence(wins, losses) == pytest.approx(np.mean((2 * rates) ** wins * (2 - 2 * rates) ** losses))


def test_seven_wins_in_a_row_or_16_of_20_decide():
    assert decide_votes(MIN_VOTES, 0) is decide_votes(16, 4) is Result.IMPROVED
    assert decide_votes(0, MIN_VOTES) is decide_votes(4, 16) is Result.WORSE
    assert decide_votes(MIN_VOTES - 1, 0) is decide_votes(15, 5) is decide_votes(0, 0) is Result.UNCHANGED


@pytest.mark.parametrize("tie_rate", [0.0, 0.4])
def test_each_of_two_equal_models_wins_at_most_one_session_of_40(tie_rate):
    shares, length = simulate(0.5, tie_rate=tie_rate)
    sampling_error = 3 * math.sqrt(0.025 * 0.975 / 10_000)
    assert all(0.005 < shares[result] < 0.025 + sampling_error for result in (Result.IMPROVED, Result.WORSE))
    assert length == MAX_VOTES


def test_the_exact_false_positive_rate_in_both_directions_is_below_5_percent():
    """A simulation cannot show this, because the rate is 4.99 %."""

    @cache
    def find_chance_of_decision(wins, losses):
        if decide(wins, losses) is not Result.UNCHANGED:
            return 1.0
        if wins + losses == MAX_VOTES:
            return 0.0
        return (find_chance_of_decision(wins + 1, losses) + find_chance_of_decision(wins, losses + 1)) / 2

    assert 0.049 < find_chance_of_decision(0, 0) < 0.05


def test_the_error_in_one_direction_stays_below_5_percent_without_the_limit():
    shares, _ = simulate(0.5, limit=150, count=2000)
    assert max(shares[Result.IMPROVED], shares[Result.WORSE]) < 0.05


@pytest.mark.parametrize(
    ("win_rate", "result", "share", "num_votes"),
    [
        (0.9, Result.IMPROVED, 1.0, 11),
        (0.8, Result.IMPROVED, 0.97, 17),
        (0.65, Result.IMPROVED, 0.38, MAX_VOTES),
        (0.2, Result.WORSE, 0.97, 17),
    ],
)
def test_the_power_and_the_median_length_are_those_in_the_manual(win_rate, result, share, num_votes):
    shares, length = simulate(win_rate)
    assert shares[result] == pytest.approx(share, abs=0.015) and length == num_votes


def test_thousands_of_votes_are_decided():
    assert (decide_votes(5000, 100), decide_votes(100, 5000)) == (Result.IMPROVED, Result.WORSE)
    assert decide_votes(5000, 5000) is Result.UNCHANGED

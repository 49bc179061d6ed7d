"""Tests of the early stopping rule that ends a run when its scores stop rising."""

from __future__ import annotations

import json
import math

import pytest
import torch

from fairlead.results.diagnostics.plateau import Plateau, mean_with_margin


def _list_stop_decisions(means: list[float], rounds: int | None = 3, margin: float = 0.1) -> list[bool]:
    plateau = Plateau(rounds)
    return [bool(plateau.after_round(mean, margin)) for mean in means]


def test_a_run_stops_when_three_rounds_stay_within_the_interval_and_the_last_is_not_the_best() -> None:
    assert _list_stop_decisions([0.0, 0.5, 1.0, 1.05, 0.95, 1.02]) == [False] * 5 + [True]


def test_a_run_continues_while_the_mean_rises_slowly() -> None:
    assert not any(_list_stop_decisions([1.0, 1.01, 1.02, 1.03, 1.04, 1.05]))


def test_a_run_continues_while_a_round_is_outside_the_interval() -> None:
    assert not any(_list_stop_decisions([1.0, 1.2, 0.95, 1.02]))
    assert not any(_list_stop_decisions([1.0, 0.95, 0.8, 0.95]))


def test_stopping_waits_for_the_configured_rounds_and_none_disables_it() -> None:
    assert _list_stop_decisions([1.0, 0.95], rounds=1) == [False, True]
    assert _list_stop_decisions([1.0, 0.95, 0.97, 0.96]) == [False, False, False, True]
    assert not any(_list_stop_decisions([1.0] * 9, rounds=None))


def test_the_stop_reason_is_reported() -> None:
    plateau = Plateau(2)
    reason = [plateau.after_round(mean, 0.25) for mean in (1.0, 1.1, 0.9)][-1]
    assert reason == "the mean score has stayed within 1 +- 0.25 for 2 rounds (1.1, 0.9) and is no longer rising"


def test_a_resumed_run_stops_at_the_same_round_as_an_uninterrupted_run() -> None:
    means = [0.0, 0.5, 1.0, 1.05, 0.95, 1.02]
    for cut in range(len(means)):
        before, after = Plateau(3), Plateau(3)
        for mean in means[:cut]:
            before.after_round(mean, 0.1)
        after.load_state_dict(json.loads(json.dumps(before.state_dict())))
        assert [bool(after.after_round(mean, 0.1)) for mean in means[cut:]] == _list_stop_decisions(means)[cut:]


def test_the_mean_and_margin_of_a_round_are_computed_over_prompts() -> None:
    """The prompt means 1, 3 and 5 have mean 3, standard deviation 2 and margin t(2) x 2 / sqrt(3)."""
    nan = float("nan")
    scores = torch.tensor([0.0, 2.0, 3.0, nan, 4.0, 6.0, nan, nan])
    mean, margin = mean_with_margin(scores.split(2))
    assert mean == pytest.approx(3.0) and margin == pytest.approx(4.302653 * 2 / math.sqrt(3))

"""Tests for the Bradley-Terry, centring and Plackett-Luce losses of reward models."""

import itertools
import math

import pytest
import torch
from torch import Tensor

from fairlead.ops.scores import bradley_terry, centring_loss, plackett_luce


def as_float64(*values: float) -> Tensor:
    return torch.tensor(values, dtype=torch.float64, requires_grad=True)


def test_bradley_terry_matches_hand_computed_values() -> None:
    loss = bradley_terry(as_float64(0.0, 1.0, -2.0), as_float64(0.0, 0.0, 1.0))
    assert loss.tolist() == pytest.approx([math.log(2), math.log(1 + math.exp(-1)), math.log(1 + math.exp(3))])


def test_the_margin_is_subtracted_from_the_score_difference() -> None:
    """The score difference is 2, so margins of 2, 0.5 and 0 leave 0, 1.5 and 2."""
    chosen, rejected, margin = (
        as_float64(3.0, 3.0, 3.0),
        as_float64(1.0, 1.0, 1.0),
        torch.tensor([2.0, 0.5, 0.0]).double(),
    )
    loss = bradley_terry(chosen, rejected, margin=margin)
    assert loss.tolist() == pytest.approx([math.log(1 + math.exp(-x)) for x in (0.0, 1.5, 2.0)], rel=1e-14)


def test_label_smoothing_mixes_the_loss_of_the_swapped_pair() -> None:
    loss = bradley_terry(as_float64(1.0), as_float64(0.0), label_smoothing=0.1)
    assert loss.item() == pytest.approx(math.log(1 + math.exp(-1)) + 0.1, rel=1e-14)


def test_large_score_differences_do_not_overflow() -> None:
    assert bradley_terry(torch.tensor([1e4, -1e4]), torch.zeros(2)).tolist() == [0.0, 1e4]


def test_the_centring_loss_is_zero_when_the_scores_of_a_pair_are_opposite() -> None:
    assert centring_loss(as_float64(2.0, 1.0), as_float64(-2.0, 0.5)).tolist() == [0.0, 2.25]


def compute_ranking_loss(scores: Tensor, *levels: int) -> Tensor:
    return plackett_luce(scores, torch.zeros(len(levels), dtype=torch.long), torch.tensor(levels), 1)


def test_plackett_luce_of_two_is_bradley_terry() -> None:
    loss = plackett_luce(as_float64(1.0, -0.5, 2.0, 3.0), torch.tensor([0, 0, 1, 1]), torch.tensor([0, 1, 0, 1]), 2)
    assert loss.tolist() == pytest.approx(
        bradley_terry(as_float64(1.0, 2.0), as_float64(-0.5, 3.0)).tolist(), rel=1e-14
    )


def test_plackett_luce_is_a_distribution_over_orders() -> None:
    scores = as_float64(0.3, -1.0, 2.0, 0.5)
    orders = itertools.permutations(range(4))
    total = sum(math.exp(-compute_ranking_loss(scores[list(order)], 0, 1, 2, 3).item()) for order in orders)
    assert total == pytest.approx(1, rel=1e-13)


def test_the_last_rank_adds_no_loss_and_ties_compete_with_their_own_and_lower_ranks() -> None:
    """With scores 1, 0, 0 and levels 0, 1, 1, only the first choice contributes: -ln(e / (e + 2))."""
    assert compute_ranking_loss(as_float64(1.0, 0.0, 0.0), 0, 1, 1).item() == pytest.approx(
        math.log(1 + 2 / math.e), rel=1e-14
    )
    assert compute_ranking_loss(as_float64(1.0, 2.0, 0.0), 0, 0, 1).item() == pytest.approx(
        2 * math.log(math.e + math.e**2 + 1) - 3, rel=1e-14
    )


def test_a_ranking_with_one_level_has_zero_loss_and_gradient() -> None:
    scores = as_float64(1.0, 2.0)
    loss = compute_ranking_loss(scores, 0, 0)
    assert loss.item() == 0
    assert torch.autograd.grad(loss.sum(), scores)[0].tolist() == [0.0, 0.0]

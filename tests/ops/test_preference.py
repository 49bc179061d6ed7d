"""Tests the preference losses against hand-computed values and the properties stated in their papers."""

import math

import pytest
import torch
from torch import Tensor

from fairlead.ops.preference import bco, cal_dpo, dpo_sigmoid, hinge, kto, log_odds, odds_ratio, robust


def logistic(x: float) -> float:
    return 1 / (1 + math.exp(-x))


def as_float64(*values: float) -> Tensor:
    return torch.tensor(values, dtype=torch.float64, requires_grad=True)


@pytest.mark.parametrize("label_smoothing", [0.0, 0.1, 0.3])
@pytest.mark.parametrize("beta", [0.1, 0.5])
def test_the_loss_is_ln_2_when_the_policy_equals_the_reference(beta: float, label_smoothing: float) -> None:
    zeros = as_float64(0.0, 0.0)
    loss = dpo_sigmoid(zeros, zeros, beta=beta, label_smoothing=label_smoothing)
    assert loss.tolist() == pytest.approx([math.log(2)] * 2, abs=1e-15)


@pytest.mark.parametrize("beta", [0.1, 2.0])
def test_the_dpo_gradient_matches_the_paper(beta: float) -> None:
    """Check the gradient from section 4 of Rafailov et al. 2023.

    It is -beta * sigmoid(r_rejected - r_chosen) for the chosen log-probability and the opposite for the rejected one,
    where r = beta * log-ratio.
    """
    chosen, rejected = as_float64(0.7, -1.5, 3.0), as_float64(0.2, 2.5, -40.0)
    gradients = torch.autograd.grad(
        dpo_sigmoid(chosen, rejected, beta=beta, label_smoothing=0.0).sum(), (chosen, rejected)
    )
    expected = [-beta * logistic(beta * (b - a)) for a, b in zip(chosen.tolist(), rejected.tolist(), strict=True)]
    assert gradients[0].tolist() == pytest.approx(expected, rel=1e-12)
    assert gradients[1].tolist() == pytest.approx([-w for w in expected], rel=1e-12)


def test_label_smoothing_mixes_the_loss_of_the_swapped_pair() -> None:
    """beta * (1 - (-1)) = 1: 0.9 * -ln sigmoid(1) + 0.1 * -ln sigmoid(-1) = 0.313262 + 0.1 * 1."""
    loss = dpo_sigmoid(as_float64(1.0), as_float64(-1.0), beta=0.5, label_smoothing=0.1)
    assert loss.item() == pytest.approx(math.log(1 + math.exp(-1)) + 0.1, rel=1e-14)
    assert math.log(1 + math.exp(-1)) == pytest.approx(0.313262, abs=1e-6)


def test_the_smoothed_loss_is_minimal_when_the_predicted_probability_matches_the_smoothed_label() -> None:
    """The minimum is at sigmoid(beta * h) = 1 - label_smoothing, so h = ln(9) / beta for a smoothing of 0.1."""
    best = as_float64(math.log(9) / 0.5)
    gradient = torch.autograd.grad(dpo_sigmoid(best, as_float64(0.0), beta=0.5, label_smoothing=0.1).sum(), best)[0]
    assert gradient.item() == pytest.approx(0.0, abs=1e-15)


def test_robust_dpo_is_unbiased_under_flips() -> None:
    """The expected loss under label flips equals the clean loss (Ray Chowdhury et al. 2024, lemma 3.1)."""
    chosen, rejected, flips = as_float64(0.7, -1.5), as_float64(0.2, 2.5), 0.2
    kept = robust(chosen, rejected, beta=0.5, label_smoothing=flips)
    flipped = robust(rejected, chosen, beta=0.5, label_smoothing=flips)
    clean = dpo_sigmoid(chosen, rejected, beta=0.5)
    assert ((1 - flips) * kept + flips * flipped).tolist() == pytest.approx(clean.tolist(), rel=1e-14)


def test_cal_dpo_matches_a_hand_computed_value() -> None:
    """beta = 0.5, so 1 / (2 beta) = 1: c = 3, r = 1 gives (3 - 1)^2 + (1 + 1)^2 + ln(1 + e^-2)."""
    loss = cal_dpo(as_float64(3.0), as_float64(1.0), beta=0.5)
    assert loss.item() == pytest.approx(8 + math.log(1 + math.exp(-2)), rel=1e-14)


def test_bco_shifts_both_classes_by_the_same_amount() -> None:
    """The loss is -ln sigmoid(2 - 0.5) for the good response and -ln sigmoid(0.5 + 1) for the bad one."""
    loss = bco(as_float64(2.0, -1.0), torch.tensor([True, False]), torch.tensor(0.5))
    assert loss.tolist() == pytest.approx([math.log(1 + math.exp(-1.5))] * 2, rel=1e-14)


def test_kto_values_a_response_against_its_reference_point() -> None:
    """Here beta (h - z) = 0.5 (3 - 1) = 1, so the loss is 1 - sigmoid(1) if good and 1 - sigmoid(-1) if bad."""
    loss = kto(as_float64(3.0, 3.0), torch.tensor([True, False]), torch.tensor(1.0), beta=0.5)
    assert loss.tolist() == pytest.approx([1 - logistic(1), 1 - logistic(-1)], rel=1e-14)


def test_a_probability_of_a_half_has_even_odds() -> None:
    assert log_odds(torch.tensor([0.5, 0.75]).double().log()).tolist() == pytest.approx([0.0, math.log(3)], abs=1e-15)


def test_large_margins_do_not_overflow() -> None:
    big = torch.tensor([1e4, -1e4])
    assert dpo_sigmoid(big, torch.zeros(2), beta=1.0, label_smoothing=0.25).tolist() == [2500.0, 7500.0]
    assert hinge(big, torch.zeros(2), beta=1.0).tolist() == [0.0, 10001.0]


def test_a_response_of_probability_one_has_a_finite_odds_ratio_and_gradient():
    chosen, rejected = (torch.tensor(values, requires_grad=True) for values in ([0.0, -1.0, 0.0], [-1.0, 0.0, 0.0]))
    losses = odds_ratio(chosen, rejected)
    losses.sum().backward()
    assert losses.tolist()[::2] == pytest.approx([0, math.log(2)], abs=1e-6)
    assert torch.cat([losses, chosen.grad, rejected.grad]).isfinite().all()

"""Tests for importance ratios, the clipped surrogate objective and the clipped value loss."""

import math

import pytest
import torch

from fairlead.ops.policy import clipped_surrogate, clipped_value_loss, is_clipped, sequence_ratio, token_ratio


def test_the_gradient_at_ratio_one_is_the_vanilla_policy_gradient() -> None:
    """The derivative of -A log softmax(z)[a] with respect to z is A (p - onehot(a)) (Williams 1992)."""
    logits = torch.randn(4, 6, generator=torch.Generator().manual_seed(0), dtype=torch.float64, requires_grad=True)
    actions, advantages = torch.tensor([0, 5, 2, 2]), torch.tensor([1.0, -2.0, 0.5, 0.0], dtype=torch.float64)
    logprobs = logits.log_softmax(1)[torch.arange(4), actions]
    ratio = token_ratio(logprobs, logprobs.detach())
    loss = clipped_surrogate(ratio, advantages, 0.2, 0.2)
    torch.testing.assert_close(loss.detach(), -advantages)
    gradient = torch.autograd.grad(loss.sum(), logits)[0]
    expected = advantages[:, None] * (logits.detach().softmax(1) - torch.eye(6, dtype=torch.float64)[actions])
    torch.testing.assert_close(gradient, expected)
    assert not is_clipped(ratio, advantages, 0.2, 0.2).any()


@pytest.mark.parametrize(
    ("ratio", "advantage", "loss", "slope", "clipped"),
    [
        (1.5, 1.0, -1.2, 0.0, True),  # Already above the upper bound.
        (1.5, -1.0, 1.5, 1.5, False),  # A bad token became more likely: not clipped.
        (0.5, 1.0, -0.5, -0.5, False),  # A good token became less likely: not clipped.
        (0.5, -1.0, 0.8, 0.0, True),  # Already below the lower bound.
        (1.1, 2.0, -2.2, -2.2, False),
        (0.9, -2.0, 1.8, 1.8, False),
        (1.5, 0.0, 0.0, 0.0, False),
    ],
)
def test_the_surrogate_is_clipped_only_when_clipping_lowers_the_objective(
    ratio: float, advantage: float, loss: float, slope: float, clipped: bool
) -> None:
    """With r = exp(logprob - behaviour), the gradient of the unclipped loss -r A in the log-probability is -r A."""
    behaviour = torch.tensor(-1.3, dtype=torch.float64)
    logprob = (behaviour + math.log(ratio)).requires_grad_(True)
    advantages = torch.tensor(advantage, dtype=torch.float64)
    importance_ratio = token_ratio(logprob, behaviour)
    value = clipped_surrogate(importance_ratio, advantages, 0.2, 0.2)
    assert value.item() == pytest.approx(loss)
    assert torch.autograd.grad(value, logprob)[0].item() == pytest.approx(slope)
    assert bool(is_clipped(importance_ratio, advantages, 0.2, 0.2)) is clipped


@pytest.mark.parametrize(
    ("value", "target", "clip", "loss", "slope"),
    [
        (1.5, 2.0, 0.2, 0.32, 0.0),  # Moved towards the target, past the clip: the clipped value 1.2 is worse.
        (1.5, 0.0, 0.2, 1.125, 1.5),  # Moved away from the target: the unclipped value is worse.
        (0.5, 2.0, 0.2, 1.125, -1.5),
        (0.5, 0.0, 0.2, 0.32, 0.0),  # clipped to 0.8
        (1.1, 2.0, 0.2, 0.405, -0.9),  # Within the clip range, both losses agree.
        (1.5, 2.0, None, 0.125, -0.5),
    ],
)
def test_the_value_loss_is_the_maximum_of_the_clipped_and_unclipped_losses(
    value: float, target: float, clip: float | None, loss: float, slope: float
) -> None:
    """The old value is 1."""
    values = torch.tensor(value, dtype=torch.float64, requires_grad=True)
    old, returns = torch.tensor(1.0, dtype=torch.float64), torch.tensor(target, dtype=torch.float64)
    result = clipped_value_loss(values, old, returns, value_clip_range=clip)
    assert result.item() == pytest.approx(loss)
    assert torch.autograd.grad(result, values)[0].item() == pytest.approx(slope)


@pytest.mark.parametrize(
    ("ratio", "advantage", "low", "high", "dual", "loss", "clipped"),
    [
        (1.25, 1.0, 0.2, 0.28, None, -1.25, False),  # Clip-higher allows a larger increase.
        (1.5, 1.0, 0.2, 0.28, None, -1.28, True),
        (0.7, -1.0, 0.2, 0.28, None, 0.8, True),
        (9.0, -1.0, 0.2, 0.2, None, 9.0, False),  # Without dual clipping, this bad token has a weight of 9.
        (9.0, -1.0, 0.2, 0.2, 3.0, 3.0, True),
        (9.0, 1.0, 0.2, 0.2, 3.0, -1.2, True),
        (9.0, -1.0, 1.0, math.inf, None, 9.0, False),  # nothing is clipped
        (9.0, 1.0, 1.0, math.inf, None, -9.0, False),
    ],
)
def test_asymmetric_clip_ranges_and_dual_clipping_give_the_expected_loss(
    ratio: float, advantage: float, low: float, high: float, dual: float | None, loss: float, clipped: bool
) -> None:
    inputs = torch.tensor(ratio, dtype=torch.float64), torch.tensor(advantage, dtype=torch.float64)
    assert clipped_surrogate(*inputs, low, high, dual_clip=dual).item() == pytest.approx(loss)
    assert bool(is_clipped(*inputs, low, high, dual_clip=dual)) is clipped


def test_the_sequence_ratio_is_the_geometric_mean_with_per_token_gradients() -> None:
    new = torch.tensor([[-1.0, -2.0, -0.5, 0.0, -3.0]], dtype=torch.float64, requires_grad=True)
    old = torch.tensor([[-1.5, -1.0, -0.5, 0.0, -2.0]], dtype=torch.float64)
    mask = torch.tensor([[True, True, True, False, True]])
    sequence_ids = torch.tensor([[0, 0, 0, -1, 1]])
    ratio = sequence_ratio(new, old, mask, sequence_ids, 2)
    first, second = math.exp((0.5 - 1.0 + 0.0) / 3), math.exp(-1.0)
    assert ratio[0].tolist() == pytest.approx([first, first, first, 1.0, second])
    torch.autograd.backward(ratio, torch.tensor([[2.0, 3.0, 5.0, 7.0, 1.0]], dtype=torch.float64))
    assert new.grad is not None
    assert new.grad[0].tolist() == pytest.approx([2 * first, 3 * first, 5 * first, 0.0, second])

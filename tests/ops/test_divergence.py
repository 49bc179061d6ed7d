"""The chunked divergence from a teacher has the value and the gradient of the textbook formulas."""

import pytest
import torch
from torch.distributions import Categorical, kl_divergence

from fairlead.ops import divergence
from fairlead.ops.logprobs import Readout


@pytest.mark.parametrize("beta", [0.0, 0.3, 1.0])
def test_the_divergence_and_its_gradient_match_torch(beta, monkeypatch):
    monkeypatch.setattr(divergence, "rows_per_chunk", lambda *_, **__: 3)
    torch.manual_seed(0)
    inputs = [
        torch.randn(shape, dtype=torch.float64, requires_grad=True) for shape in ((7, 4), (9, 4), (9,), (7, 2), (9, 2))
    ]
    hidden, weight, bias, reduced, up = inputs
    teacher = torch.randn(7, 9, dtype=torch.float64).log_softmax(1)
    actual = divergence.map_logits(
        Readout(hidden, weight, bias, (reduced, up), scale=0.5, cap=3.0),
        lambda logits, rows: divergence.compute_divergence(logits.log_softmax(1), teacher[rows], beta),
    )
    p, q = (
        Categorical(logits=3 * torch.tanh((hidden @ weight.T + bias + reduced @ up.T) / 6)),
        Categorical(logits=teacher),
    )
    mixture = Categorical((1 - beta) * p.probs + beta * q.probs)
    mixed = beta * kl_divergence(q, mixture) + (1 - beta) * kl_divergence(p, mixture)
    expected = {0.0: kl_divergence(q, p), 1.0: kl_divergence(p, q)}.get(beta, mixed)
    torch.testing.assert_close(actual, expected)
    torch.testing.assert_close(*(torch.autograd.grad(values.sum(), inputs) for values in (actual, expected)))

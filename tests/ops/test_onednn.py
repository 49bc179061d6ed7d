"""The output head by oneDNN, on any processor."""

import pytest
import torch
from tests.numerics import compute_with

from fairlead.ops import onednn
from fairlead.ops.logprobs import token_logprobs


@pytest.mark.skipif(not onednn.is_available(), reason="this build of torch has no oneDNN")
@pytest.mark.parametrize("rows", [1, 7, 150])
@pytest.mark.parametrize("chosen", [True, False])
def test_logprobs_and_gradients_are_those_of_plain_logits(monkeypatch, rows, chosen):
    compute_with(monkeypatch, onednn=chosen)
    calls, linear = [], onednn.linear
    monkeypatch.setattr(onednn, "linear", lambda *given: calls.append(1) or linear(*given))
    torch.manual_seed(0)
    hidden, weight = torch.randn(rows, 64, requires_grad=True), (torch.randn(4099, 64) / 8).requires_grad_()
    targets, pull = torch.randint(4099, (rows,)), torch.randn(rows)
    found = token_logprobs(hidden, weight, targets)[0]
    wanted = (hidden.double() @ weight.double().T).log_softmax(1)[range(rows), targets].float()
    torch.testing.assert_close(found, wanted)
    torch.testing.assert_close(*(torch.autograd.grad(each, (hidden, weight), pull) for each in (found, wanted)))
    assert bool(calls) == chosen

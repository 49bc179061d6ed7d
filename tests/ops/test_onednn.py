"""Tests the oneDNN path of the output head, on any processor."""

import pytest
import torch

from fairlead.ops import onednn
from fairlead.ops.logprobs import token_logprobs


@pytest.mark.skipif(not onednn.is_available(), reason="this build of torch has no oneDNN")
@pytest.mark.parametrize("rows", [1, 7, 150])
@pytest.mark.parametrize("uses_onednn", [True, False])
def test_logprobs_and_gradients_match_plain_logits(monkeypatch, rows, uses_onednn):
    monkeypatch.setattr(onednn, "is_faster", lambda: uses_onednn)
    calls, linear = [], onednn.linear
    monkeypatch.setattr(onednn, "linear", lambda *args: calls.append(1) or linear(*args))
    torch.manual_seed(0)
    hidden, weight = torch.randn(rows, 64, requires_grad=True), (torch.randn(4099, 64) / 8).requires_grad_()
    targets, grad_output = torch.randint(4099, (rows,)), torch.randn(rows)
    actual = token_logprobs(hidden, weight, targets)[0]
    expected = (hidden.double() @ weight.double().T).log_softmax(1)[range(rows), targets].float()
    torch.testing.assert_close(actual, expected)
    torch.testing.assert_close(
        *(torch.autograd.grad(each, (hidden, weight), grad_output) for each in (actual, expected))
    )
    assert bool(calls) == uses_onednn


@pytest.mark.skipif(not onednn.is_available(), reason="this build of torch has no oneDNN")
def test_the_head_needs_few_kernels_for_any_number_of_rows(monkeypatch):
    monkeypatch.setattr(onednn, "is_preferred", lambda _: True)
    shapes, multiply = set(), onednn.multiply
    monkeypatch.setattr(onednn, "multiply", lambda *args: shapes.add((args[0].shape, args[1].shape)) or multiply(*args))
    for rows in range(1, 129):
        hidden = torch.ones(rows, 8, requires_grad=True)
        token_logprobs(hidden, torch.ones(24, 8), torch.zeros(rows, dtype=torch.long))[0].sum().backward()
    assert 4 <= len(shapes) <= 8

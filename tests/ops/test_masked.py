"""Tests for masked sums, per-sequence sums and whitening."""

import math

import pytest
import torch
from torch import Tensor

from fairlead.ops.masked import masked_sum, select_rows, sequence_sums, whiten

MASK = torch.tensor([[True, True, False], [False, True, False]])


@pytest.mark.parametrize("padding", [0.0, 7.0, math.nan, math.inf, -math.inf])
def test_masked_out_values_do_not_affect_the_result(padding: float) -> None:
    """The selected values are 1, 2 and 6, with mean 3 and variance (4 + 1 + 9) / 3."""
    values = torch.tensor([[1.0, 2.0, padding], [padding, 6.0, padding]], dtype=torch.float64)
    assert masked_sum(values, MASK).item() == 9.0
    sigma = math.sqrt(14 / 3)
    expected = [[-2 / sigma, -1 / sigma, 0.0], [0.0, 3 / sigma, 0.0]]
    torch.testing.assert_close(whiten(values, MASK), torch.tensor(expected, dtype=torch.float64))
    expected = [[1 / sigma, 2 / sigma, 0.0], [0.0, 6 / sigma, 0.0]]
    torch.testing.assert_close(whiten(values, MASK, center=False), torch.tensor(expected, dtype=torch.float64))
    ids = torch.tensor([[0, 0, -1], [-1, 1, -1]])
    assert sequence_sums(values, MASK, ids, 2).tolist() == [3.0, 6.0]


def test_masked_out_values_get_no_gradient() -> None:
    values = torch.tensor([[1.0, 2.0, math.nan], [math.inf, 6.0, 0.0]], requires_grad=True)
    assert torch.autograd.grad(masked_sum(values, MASK), values)[0].tolist() == [[1, 1, 0], [0, 1, 0]]
    ids = torch.tensor([[0, 1, -1], [-1, 1, -1]])
    sums = sequence_sums(values, MASK, ids, 2)
    assert torch.autograd.grad((sums * torch.tensor([3.0, 5.0])).sum(), values)[0].tolist() == [[3, 5, 0], [0, 5, 0]]


def test_whitened_values_have_zero_mean_and_unit_variance_over_the_mask() -> None:
    values = torch.randn(8, 50, generator=torch.Generator().manual_seed(1), dtype=torch.float64) * 30 + 200
    mask = torch.rand(8, 50, generator=torch.Generator().manual_seed(2)) < 0.5
    whitened = whiten(values, mask)
    assert whitened[mask].mean().item() == pytest.approx(0.0, abs=1e-13)
    assert whitened[mask].var(correction=0).item() == pytest.approx(1.0, rel=1e-13)
    assert not whitened[~mask].any()
    scaled = whiten(values, mask, center=False)[mask]
    assert scaled.var(correction=0).item() == pytest.approx(1.0, rel=1e-13)
    assert scaled.mean().item() == pytest.approx((values[mask].mean() / values[mask].std(correction=0)).item())


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
@pytest.mark.parametrize("value", [0.0, 0.1, -1.1, 33.3, 1000.1, 1e6 / 3])
@pytest.mark.parametrize("shape", [(1, 1), (3, 7), (10, 33)])
def test_whitening_does_not_amplify_constant_values(shape: tuple[int, int], value: float, dtype: torch.dtype) -> None:
    """The mean may differ from the values by a rounding error, which must not be treated as variance."""
    values, mask = torch.full(shape, value, dtype=dtype), torch.ones(shape, dtype=torch.bool)
    assert whiten(values, mask).abs().max().item() <= 1e-5 * max(1.0, abs(value))
    assert torch.equal(whiten(values, mask, center=False), values)


def test_values_with_a_small_variance_or_a_large_mean_are_whitened() -> None:
    mask = torch.ones(1, 4, dtype=torch.bool)
    for shift, spread in [(0.0, 1e-3), (100.0, 0.01), (1000.0, 1.0)]:
        values = torch.tensor([[shift - spread, shift + spread, shift - spread, shift + spread]])
        torch.testing.assert_close(whiten(values, mask), torch.tensor([[-1.0, 1, -1, 1]]), rtol=2e-3, atol=0)


@pytest.mark.parametrize("counted", [[], [4]])
def test_a_mask_of_fewer_than_two_tokens_gives_zeros(counted: list[int]) -> None:
    values, mask = torch.arange(6.0).view(2, 3), torch.zeros(6, dtype=torch.bool)
    mask[counted] = True
    assert not whiten(values, mask.view(2, 3)).any()


def test_sequence_sums_group_tokens_by_id_regardless_of_position() -> None:
    """Each row contains several sequences. Sequence 2 has no selected token, and padding has the ID -1."""
    values = torch.tensor([[1.0, 2.0, 4.0, 8.0], [16.0, 32.0, 64.0, 128.0]])
    ids = torch.tensor([[1, 1, 0, -1], [0, 3, 3, 2]])
    mask = torch.tensor([[True, True, True, False], [True, False, True, False]])
    sums: Tensor = sequence_sums(values, mask, ids, 4)
    assert sums.tolist() == [20.0, 3.0, 0.0, 64.0]


def test_the_gradient_of_repeated_rows_is_the_same_on_several_threads() -> None:
    generator = torch.Generator().manual_seed(0)
    values = torch.randn(20, 576, generator=generator, requires_grad=True)
    indices = torch.randint(20, (400,), generator=generator)
    upstream = torch.randn(400, 576, generator=generator)
    assert torch.equal(select_rows(values, indices), values[indices])

    threads = torch.get_num_threads()
    try:
        torch.set_num_threads(1)
        (expected,) = torch.autograd.grad(values[indices], values, upstream)
        torch.set_num_threads(4)
        for _ in range(10):
            assert torch.equal(torch.autograd.grad(select_rows(values, indices), values, upstream)[0], expected)
    finally:
        torch.set_num_threads(threads)

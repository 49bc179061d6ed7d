"""A fast path in 16 bits is held to the error that the plain path has against float32."""

import pytest
import torch
from torch import nn

from fairlead.models.fast.accuracy import Expected
from fairlead.models.fast.fast_paths import MismatchError


def build_plain_path(depth):
    torch.manual_seed(0)
    layers = [module for _ in range(depth) for module in (nn.Linear(64, 64), nn.LayerNorm(64), nn.Tanh())]
    network = nn.Sequential(nn.Embedding(10, 64), *layers).bfloat16()
    return network, torch.no_grad()(lambda: network(torch.arange(10)))


def test_the_float32_result_is_that_of_a_float32_copy():
    network, plain = build_plain_path(4)
    with torch.autocast("cpu", torch.bfloat16):
        (exact,) = Expected.of(plain, is_half=True).values
    assert torch.equal(exact, network.float()(torch.arange(10)))


def test_an_error_of_5_percent_is_refused_where_rounding_explains_less():
    _, plain = build_plain_path(2)
    expected = Expected.of(plain, is_half=True)
    expected.require(plain())
    with pytest.raises(MismatchError, match=r"relative error of 0\.05"):
        expected.require(1.05 * plain())


def test_the_bound_grows_with_the_error_of_the_plain_path():
    shallow, deep = (Expected.of(build_plain_path(depth)[1], is_half=True).bounds[0] for depth in (2, 40))
    assert deep > 2 * shallow


def test_a_plain_path_that_exists_only_in_16_bits_is_still_compared():
    def plain():
        values = torch.ones(4, dtype=torch.bfloat16)
        assert values.dtype == torch.bfloat16
        return values

    expected = Expected.of(plain, is_half=True)
    expected.require(1.03 * plain())
    with pytest.raises(MismatchError):
        expected.require(1.1 * plain())

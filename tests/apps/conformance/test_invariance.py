"""The comparison of gradients ignores rounding noise, but not a gradient that only one side has."""

import math

import pytest
import torch

from fairlead.apps.conformance.invariance import max_relative_error


@pytest.mark.parametrize(("actual", "expected", "error"), [(3e-8, -1e-8, 0.0), (0.1, 0.0, math.inf), (0.0, 0.1, 1.0)])
def test_a_tensor_is_skipped_only_if_it_is_noise_on_both_sides(actual, expected, error):
    sides = ({"weight": torch.ones(4), "bias": torch.full((4,), value)} for value in (actual, expected))
    assert max_relative_error(*sides) == error

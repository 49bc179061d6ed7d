"""Tests of the matmul profile of a stage, using shapes whose cost is known."""

import pytest
import torch
from benchmarks.products import STEP, least_seconds, shares

MACHINE = {"gflops": 100.0, "gb_per_second": 10.0}


def test_a_large_matmul_is_compute_bound_and_a_thin_one_is_memory_bound():
    assert least_seconds((2, 500, 1000), (3000, 1000), MACHINE) == pytest.approx(0.06)
    assert least_seconds((1, 1000), (1000, 3000), MACHINE) == pytest.approx(4 * 3_004_000 / 1e10)


def test_only_matmuls_after_the_warm_up_are_counted():
    layer = torch.nn.Linear(100, 100)
    optimizer = torch.optim.SGD(layer.parameters())
    with torch.profiler.profile(record_shapes=True, acc_events=True) as profiler:
        for _ in range(3):
            layer(torch.ones(100, 100)).sum().backward()
            optimizer.step()
    *_, first, last = [event.time_range.end for event in profiler.events() if event.name.startswith(STEP)]
    microseconds = shares(profiler.events(), 2, MACHINE)["limit"] / 100 * (last - first)
    assert microseconds == pytest.approx(2 * 20)  # The forward pass and the weight gradient.

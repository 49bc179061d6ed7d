"""The profile of a stage, against shapes whose work is known."""

import pytest
import torch
from benchmarks.products import STEP, least_seconds, shares

MACHINE = {"gflops": 100.0, "gb_per_second": 10.0}


def test_a_large_product_is_limited_by_arithmetic_and_a_thin_one_by_memory():
    assert least_seconds((2, 500, 1000), (3000, 1000), MACHINE) == pytest.approx(0.06)
    assert least_seconds((1, 1000), (1000, 3000), MACHINE) == pytest.approx(4 * 3_004_000 / 1e10)


def test_the_products_after_the_warm_up_are_counted():
    layer = torch.nn.Linear(100, 100)
    optimizer = torch.optim.SGD(layer.parameters())
    with torch.profiler.profile(record_shapes=True, acc_events=True) as found:
        for _ in range(3):
            layer(torch.ones(100, 100)).sum().backward()
            optimizer.step()
    *_, first, last = [event.time_range.end for event in found.events() if event.name.startswith(STEP)]
    microseconds = shares(found.events(), 2, MACHINE)["limit"] / 100 * (last - first)
    assert microseconds == pytest.approx(2 * 20)  # forward, and the gradient of the weight

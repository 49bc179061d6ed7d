"""Sets how many examples each property is checked on: few in a normal test run, and many with `make fuzz`."""

from __future__ import annotations

import pytest


@pytest.fixture(params=[pytest.param(1, id="few"), pytest.param(40, id="many", marks=pytest.mark.slow)])
def example_multiplier(request: pytest.FixtureRequest) -> int:
    return request.param

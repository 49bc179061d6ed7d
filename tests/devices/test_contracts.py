"""Planning and checking use the right device, also with the optional packages of GPU kernels."""

import subprocess
import sys
from pathlib import Path

import pytest


@pytest.mark.slow
@pytest.mark.parametrize(
    "name",
    [
        "kernels_see_only_the_device",
        "sharded_loading_computes_on_the_device",
        "sharded_loading_merges_an_adapter_on_the_device",
        "weights_on_the_host_are_quantised_on_the_device",
        "a_finished_optimizer_gives_up_its_memory",
    ],
)
def test_on_the_simulated_device(name):
    command = [sys.executable, "-m", "tests.devices.contracts", name]
    process = subprocess.run(command, cwd=Path(__file__).parents[2], capture_output=True, encoding="utf-8")
    assert process.returncode == 0, process.stderr[-2500:]

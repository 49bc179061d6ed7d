"""Tests that flex attention compiles for common GPUs and fits in their shared memory. No GPU is needed."""

import os
import subprocess
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
PYTHON = ROOT / ".venv-beside" / "triton" / "bin" / "python"


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.skipif(not PYTHON.exists(), reason="`make test-devices` installs Triton")
@pytest.mark.parametrize("card", ["T4", "A100", "RTX4090", "H100"])
def test_attention_compiles_and_fits_the_shared_memory(card):
    process = subprocess.run(
        [PYTHON, "-m", "tests.devices.lowering", card],
        cwd=ROOT,
        env=os.environ | {"PYTHONPATH": "src"},
        capture_output=True,
        text=True,
    )
    print(process.stdout)
    assert process.returncode == 0, process.stderr[-3000:]
    assert process.stdout.count("blocks") >= (6 if card == "T4" else 8)  # On a T4, the widest heads may need SDPA.
    assert not [line for line in process.stdout.splitlines() if "mixtral" in line and "SDPA" in line]

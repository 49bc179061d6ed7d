"""Test that benchmarks/memory/shared_roles.py runs end to end at a small size and reports every case."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
SMALL = ["--width", "64", "--layers", "1", "--tokens", "64", "--length", "32", "--new-tokens", "8"]
SMALL += ["--seeds", "1", "--steps", "2"]
SHARED, NF4 = "PPO, four roles on one base", "PPO, four roles on one base in nf4"


@pytest.mark.slow
@pytest.mark.timeout(1800)
def test_the_memory_benchmark_writes_every_case(tmp_path: Path) -> None:
    pytest.importorskip("bitsandbytes")
    out = tmp_path / "memory.json"
    command = [sys.executable, "-m", "benchmarks.memory.shared_roles", *SMALL, "--out", str(out)]
    subprocess.run(command, cwd=ROOT, check=True, capture_output=True)
    cases = {(item["case"], item["metric"], item["peer_name"]): item for item in json.loads(out.read_text())["cases"]}
    assert set(cases) == {
        ("PPO of a tiny model, 2 steps", "score, mean of the last quarter of the rounds", "PPO, four copies"),
        (SHARED, "peak memory", "SFT with LoRA"),
        (SHARED, "peak memory", "PPO, four copies"),
        (f"{SHARED}, value adapter", "peak memory", "SFT with LoRA"),
        (NF4, "peak memory", f"{SHARED} in fp32"),
        (SHARED, "bytes of the base", "fairlead inspect"),
        (NF4, "bytes of the base", "fairlead inspect"),
    }
    assert all(item["agree"] for item in cases.values())
    quantised, unquantised = (cases[case, "bytes of the base", "fairlead inspect"]["ours"] for case in (NF4, SHARED))
    assert unquantised == 4 * cases[SHARED, "peak memory", "SFT with LoRA"]["parameters"]
    assert quantised < unquantised

"""Runs train, resume, evaluate, chat and merge under each device profile, and checks that no fallback is needed."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.devices.chain import PROFILES


@pytest.mark.slow
@pytest.mark.parametrize("profile", PROFILES)
def test_train_resume_evaluate_chat_and_merge(profile):
    command = [sys.executable, "-m", "tests.devices.chain", profile]
    process = subprocess.run(command, cwd=Path(__file__).parents[2], capture_output=True, encoding="utf-8")
    assert process.returncode == 0, process.stderr[-2500:]
    for fallback in ("(kernels:", "(packing:", "(joined_decoding:", "(float16:", "(streaming_merge:", "has no locks"):
        assert fallback not in process.stderr, process.stderr.partition(fallback)[2][:300]

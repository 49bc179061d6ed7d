"""`make slow` resumes with the tests that have not passed, and starts again once a file has changed."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

TESTS = """
from pathlib import Path

def test_passes():
    with open("../calls", "a") as file:
        file.write("x")

def test_passes_once_the_cause_is_gone():
    assert Path("../fixed").exists()
"""


@pytest.mark.slow
@pytest.mark.parametrize("workers", ["0", "2"])
def test_only_the_remaining_tests_run_until_a_file_changes(tmp_path, workers):
    source = tmp_path / "project" / "tests" / "test_example.py"
    source.parent.mkdir(parents=True)
    source.write_text(TESTS)

    def run_tests():
        command = [sys.executable, "-m", "pytest", "-p", "tests.resumable", "-n", workers, "--resume=../passed"]
        environment = os.environ | {"PYTHONPATH": str(Path(__file__).parents[1]), "PYTHONSAFEPATH": "1"}
        process = subprocess.run(command, cwd=source.parents[1], env=environment, capture_output=True)
        return process.returncode, len((tmp_path / "calls").read_text())

    assert run_tests() == (1, 1)
    (tmp_path / "fixed").touch()
    assert run_tests() == (0, 1)
    assert run_tests() == (0, 1)
    source.write_text(TESTS + "# edited\n")
    assert run_tests() == (0, 2)

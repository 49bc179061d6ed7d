"""Tests that Fairlead, installed from a wheel or a git URL, works outside the checkout."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import sysconfig
import venv
from pathlib import Path

import pytest
from tests.end_to_end.rows import DEMONSTRATIONS, PROMPTS, SCRATCH, write_jsonl_rows

ROOT = Path(__file__).parents[2]


@pytest.fixture(params=["wheel", "git"])
def bin_directory(request: pytest.FixtureRequest, tmp_path: Path) -> Path:
    """The bin directory of a new environment with its own Fairlead and the dependencies of the current one."""
    environment = tmp_path / "environment"
    venv.create(environment, symlinks=True)
    site = sysconfig.get_path("purelib", "venv", {"base": str(environment), "platbase": str(environment)})
    Path(site, "libraries.pth").write_text(sysconfig.get_path("purelib") + "\n", "utf-8")  # Skips the editable install.
    pip = [sys.executable, "-m", "pip", "-q"]
    source = f"git+file://{ROOT}"
    if request.param == "wheel":
        build = ["wheel", "--no-deps", "--no-build-isolation", "-w", str(tmp_path / "dist"), str(ROOT)]
        subprocess.run([*pip, *build], check=True)
        source = str(next((tmp_path / "dist").glob("fairlead_align-*.whl")))
    install = ["--python", str(environment / "bin" / "python"), "install", "--no-deps", "--no-build-isolation", source]
    subprocess.run([*pip, *install], check=True)
    return environment / "bin"


@pytest.mark.slow
def test_an_installed_package_trains_generates_reports_and_shows_its_docs(bin_directory: Path, tmp_path: Path) -> None:
    def fairlead(*arguments: str) -> str:
        process = subprocess.run(
            [bin_directory / "fairlead", *arguments], cwd=tmp_path, env=env, capture_output=True, text=True
        )
        assert process.returncode == 0, process.stderr
        return process.stdout

    env = {key: value for key, value in os.environ.items() if key != "PYTHONPATH"}
    where = "import fairlead; print(fairlead.__file__)"
    location = subprocess.run(
        [bin_directory / "python", "-c", where], cwd=tmp_path, env=env, capture_output=True, text=True
    )
    assert Path(location.stdout.strip()).is_relative_to(bin_directory.parent)
    write_jsonl_rows(tmp_path / "rows.jsonl", DEMONSTRATIONS)
    write_jsonl_rows(tmp_path / "prompts.jsonl", PROMPTS)
    scratch = f"model.scratch={json.dumps(SCRATCH)}"
    fairlead(
        "train",
        "sft",
        scratch,
        "model.path=null",
        "model.adapter=null",
        "data.path=rows.jsonl",
        "train.steps=2",
        "data.max_length=64",
    )
    fairlead("generate", "runs/sft", "prompts.jsonl", "max_new_tokens=4", "--out", "responses.jsonl")
    assert len((tmp_path / "responses.jsonl").read_text("utf-8").splitlines()) == len(PROMPTS)
    fairlead("report", "runs/sft")
    assert fairlead("docs", "first-model").startswith("# Your first model")


@pytest.mark.slow
@pytest.mark.parametrize("bin_directory", ["wheel"], indirect=True)
def test_an_installed_package_runs_the_gpu_check_and_writes_its_report(bin_directory: Path, tmp_path: Path) -> None:
    code = (
        "from fairlead.apps.gpu_check import run_gpu_check; "
        "assert run_gpu_check('cpu', ['--checks', 'small updates', 'long rows'])"
    )
    env = {key: value for key, value in os.environ.items() if key != "PYTHONPATH"}
    process = subprocess.run([bin_directory / "python", "-c", code], cwd=tmp_path, env=env, capture_output=True)
    assert process.returncode == 0, process.stderr.decode()[-3000:]

    report = (tmp_path / "fairlead-gpu-check.md").read_text("utf-8")
    assert report.startswith("### Fairlead's GPU check: 0 failed, 1 skipped, 6 passed")
    assert "| long rows | tiles and offloading | needs CUDA |" in report

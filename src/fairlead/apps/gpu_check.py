"""`fairlead doctor --gpu`: runs the checks of the GPU benchmark, and writes one report for a bug report."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from tempfile import TemporaryDirectory

import fairlead
from fairlead.apps.doctor import redact
from fairlead.errors import FairleadError

REPORT = Path("fairlead-gpu-check.md")
MINUTES = 9


def run_gpu_check(device: str = "cuda", options: Sequence[str] = ()) -> bool:
    """Print the report and save it as `REPORT`. Return whether no check has failed."""
    package = Path(fairlead.__file__).parent
    root = package / "gpu-check" if (package / "gpu-check").is_dir() else package.parents[1]
    paths = [str(root), *filter(None, [os.environ.get("PYTHONPATH")])]

    with TemporaryDirectory() as folder:
        written = Path(folder, "report.md")
        arguments = f"--only checks --minutes {MINUTES} --device {device}".split()
        files = ["--out", str(Path(folder, "results.json")), "--report", str(written)]
        command = [sys.executable, "-m", "benchmarks.gpu", *arguments, *files, *options]
        process = subprocess.run(command, cwd=folder, env=os.environ | {"PYTHONPATH": os.pathsep.join(paths)})
        if not written.is_file():
            raise FairleadError("the checks could not start", hint="run `fairlead doctor`, which needs no GPU")
        report = "\n".join(map(redact, written.read_text("utf-8").splitlines()))

    REPORT.write_text(f"{report}\n", "utf-8")
    print(f"{report}\n\nThis report is saved in {REPORT}.")
    return process.returncode == 0

"""Runs Fairlead or a peer in a new process, and stores the measurements.

As a program, with the arguments JOB and RESULT, this module runs Fairlead's side.
"""

from __future__ import annotations

import argparse
import importlib
import json
import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from importlib.metadata import version
from pathlib import Path
from typing import Any

from benchmarks.common import results_file

BENCHMARKS = Path(__file__).resolve().parents[1]
PEER_PYTHON = BENCHMARKS / "peers" / ".venv" / "bin" / "python"
AGREEMENT = {True: "agree", False: "DIFFER", None: ""}
"""The labels for `agree`. None marks a baseline, which is not expected to agree."""
Result = dict[str, Any]
"""The measurements of one run of one side.

- `seconds`: the elapsed time at the end of each step.
- `losses`: the loss of each step.
- `peak`: the peak memory of the process in MB.
- `prepared`: the seconds spent tokenising and, in Fairlead's DPO, on the reference pass.
- `whole`: the seconds from the call, after imports, to the end of the last step.
- `versions`: the library versions.
- `lines`: the logged metrics (Fairlead only).
"""


def run(command: Sequence[str | Path], job: Mapping[str, Any], variables: Mapping[str, str] | None = None) -> Result:
    """Run one side with extra environment `variables` and return its result. Its output is shown only if it fails."""
    with tempfile.TemporaryDirectory() as folder:
        job_file, result_file = Path(folder) / "job.json", Path(folder) / "result.json"
        job_file.write_text(json.dumps(job))
        environment = {"HF_HUB_OFFLINE": "1", "TRANSFORMERS_VERBOSITY": "error", "TOKENIZERS_PARALLELISM": "true"}
        environment["PYTHONPATH"] = str(BENCHMARKS.parent)
        process = subprocess.run(
            [*map(str, command), str(job_file), str(result_file)],
            env=os.environ | environment | dict(variables or {}),
            cwd=folder,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )
        if process.returncode:
            raise SystemExit(f"{process.stdout[-4000:]}\n{' '.join(map(str, command))} failed")
        return json.loads(result_file.read_text())


def run_ours(recipe: dict[str, Any]) -> Result:
    with tempfile.TemporaryDirectory() as folder:
        return run([sys.executable, "-m", __name__], recipe | {"run": {"directory": folder, "name": "run"}})


def run_peer(script: str, job: Mapping[str, Any], variables: Mapping[str, str] | None = None) -> Result:
    if not PEER_PYTHON.exists():
        raise SystemExit("the peers' environment is missing; run `make peers`")
    return run([PEER_PYTHON, BENCHMARKS / "peers" / script], job, variables)


def ours(recipe: dict[str, Any]) -> Result:
    """Train with Fairlead, including all files that a run writes, and time the creation of its batch source."""
    import fairlead
    from fairlead.algorithms import find

    for name in ("fairlead.run.train", "peft", "transformers.models.llama.modeling_llama"):
        importlib.import_module(name)
    algorithm, prepared = find(recipe["algorithm"]), list[float]()

    def source(stage: Any) -> Any:
        start = time.perf_counter()
        batches = algorithm.source(stage)
        prepared.append(time.perf_counter() - start)
        return batches

    globals()["TIMED"] = replace(algorithm, source=source)
    began = time.time()
    finished = fairlead.train(recipe | {"algorithm": "__main__:TIMED"})
    log = finished.path / "metrics.jsonl"
    lines = [json.loads(line) for line in log.read_text().splitlines()]
    return {
        "seconds": [line["seconds"] for line in lines],
        "losses": [line["loss"] for line in lines],
        "peak": peak_memory(),
        "prepared": prepared[0],
        "whole": log.stat().st_mtime - began,
        "lines": lines,
        "versions": {name: version(name) for name in ("torch", "transformers", "tokenizers")},
    }


def peak_memory() -> float:
    """Return the peak resident memory (VmHWM) of this process in MB."""
    status = Path("/proc/self/status").read_text()
    return int(status.partition("VmHWM:")[2].split()[0]) * 1024 / 1e6


def options(
    description: str | None,
    name: str,
    *,
    sizes: Sequence[str] = ("S", "M"),
    repeats: int = 3,
    folders: Sequence[str] = ("hh-rlhf", "text"),
) -> argparse.ArgumentParser:
    """Build the argument parser. `sizes` are the model sizes on offer and `folders` the required data; either may be
    empty.
    """
    parser = argparse.ArgumentParser(description=description, formatter_class=argparse.RawDescriptionHelpFormatter)
    if sizes:
        parser.add_argument("--sizes", nargs="+", choices=list(sizes), default=list(sizes))
    parser.add_argument("--repeats", type=int, default=repeats)
    if folders:
        default = os.environ.get("FAIRLEAD_DATA")
        parser.add_argument("--data", default=default, help=f"folder that contains {', '.join(folders)}")
    parser.add_argument("--out", type=Path, default=BENCHMARKS / "results" / f"{name}.json")
    return parser


@contextmanager
def scratch() -> Iterator[Path]:
    """Create a temporary folder for models and rows."""
    folder = Path(tempfile.mkdtemp(prefix="fairlead-bench-"))
    try:
        yield folder
    finally:
        shutil.rmtree(folder, ignore_errors=True)


def write_results(
    out: Path,
    name: str,
    cases: Sequence[Mapping[str, Any]],
    versions: Mapping[str, str],
    remark: str,
    **more: Any,
) -> None:
    command = f"make bench NAME={name} ARGS={' '.join(sys.argv[1:])!r}"
    results_file.write(out, command, cases, versions, remark=remark, **more)
    for case in cases:
        best = "*" if case.get("best_of_peer", True) else " "
        numbers = f"{case['ours']:10.3f} {case['peer']:10.3f} {case['ratio']:7.3f}"
        spread = f"[{case['ratio_low']:.3f} {case['ratio_high']:.3f}] {AGREEMENT[case['agree']]}"
        say(f"{best} {case['case']:14} {case['metric']:30} {numbers} {spread}  {case['peer_name']}")


def say(text: str) -> None:
    print(text, file=sys.stderr, flush=True)


if __name__ == "__main__":
    Path(sys.argv[2]).write_text(json.dumps(ours(json.loads(Path(sys.argv[1]).read_text()))))

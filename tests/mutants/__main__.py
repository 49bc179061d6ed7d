"""Mutation testing: applies each listed defect to a copy of the package and records which related test fails.

python -m tests.mutants --out benchmarks/results/mutants.json [--only FILE_OR_NAME ...] [--rest] [--jobs 2]

Each run is a fork of this process, which has already imported the libraries. At the end, the tests that caught a
defect run on the unmodified package and must pass. --rest runs only the defects that have no result yet. With --only
or --rest, the existing results of the other defects are kept.
"""

from __future__ import annotations

import argparse
import compileall
import gc
import json
import os
import platform
import resource
import shutil
import signal
import subprocess
import sys
import tempfile
import traceback
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import date
from pathlib import Path
from typing import Any

from tests.mutants.defects import PACKAGE, Defect, defects, tier

TIER_SECONDS = 60
LIMIT_SECONDS = 3 * TIER_SECONDS
"""The limit on CPU time. A run is killed if a defect makes it take longer."""
LIBRARIES = (
    "torch",
    "transformers",
    "transformers.models.llama.modeling_llama",
    "peft",
    "safetensors.torch",
    "sklearn",
    "pytest",
    "hypothesis",
)
PYTEST_OPTIONS = ("-x", "-q", "-p", "no:cacheprovider", "--assert=plain")
ROOT = PACKAGE.parents[1]


@dataclass(slots=True)
class Run:
    """The result of a pytest run: its exit status, the first failed test, the CPU time in seconds and the output."""

    status: int
    failed: str = ""
    seconds: float = 0.0
    output: str = ""


class FailureRecorder:
    """A pytest plugin that records the node ids of failed tests and collection errors."""

    def __init__(self) -> None:
        self.failed: list[str] = []

    def pytest_runtest_logreport(self, report: Any) -> None:
        if report.failed:
            self.failed.append(report.nodeid)

    def pytest_collectreport(self, report: Any) -> None:
        if report.failed:
            self.failed.append(report.nodeid)


Task = tuple[Sequence[str], Defect | None]
"""The tests to run, and the defect to apply to the package, if any."""


def run_tasks(tasks: Sequence[Task], jobs: int) -> Iterator[tuple[int, Run]]:
    """Run the tasks and yield the index and result of each, in order of completion."""
    with tempfile.TemporaryDirectory() as scratch:
        pending, running = list(enumerate(tasks)), dict[int, tuple[int, Path]]()
        while pending or running:
            while pending and len(running) < jobs:
                index, (tests, defect) = pending.pop(0)
                folder = Path(scratch) / str(index)
                running[_start_fork(folder, tests, defect)] = index, folder
            pid, status = os.wait()
            with suppress(ProcessLookupError):
                os.killpg(pid, signal.SIGKILL)  # Kill the processes that this fork's tests left running.
            index, folder = running.pop(pid)
            result_path = folder / "said.json"
            fields = json.loads(result_path.read_text("utf-8")) if result_path.exists() else {}
            fields["output"] = (folder / "output").read_text("utf-8", "replace")
            shutil.rmtree(folder)
            yield index, Run(os.waitstatus_to_exitcode(status), **fields)


def _start_fork(folder: Path, tests: Sequence[str], defect: Defect | None) -> int:
    """Start a fork that tests a copy of the package with the defect applied, and return its process id.

    The fork stops at the first failure.
    """
    package = folder / "src" / "fairlead"
    shutil.copytree(PACKAGE, package)  # The copy includes the compiled bytecode.
    if defect is not None:
        path = package / defect.file
        path.write_text(defect.applied(path.read_text("utf-8")), "utf-8")
    pid = os.fork()
    if not pid:
        _run_pytest(folder, tests)
    return pid


def _run_pytest(folder: Path, tests: Sequence[str]) -> None:
    """Run pytest in the fork and exit the process. This function never returns."""
    os.setsid()
    resource.setrlimit(resource.RLIMIT_CPU, (LIMIT_SECONDS, LIMIT_SECONDS))
    output = os.open(folder / "output", os.O_WRONLY | os.O_CREAT)
    os.dup2(output, 1)
    os.dup2(output, 2)
    os.environ["PYTHONPATH"] = f"{folder / 'src'}:{ROOT}"
    sys.path.insert(0, str(folder / "src"))
    recorder, status = FailureRecorder(), 99
    try:
        import pytest

        status = int(pytest.main([*PYTEST_OPTIONS, *tests], plugins=[recorder]))
        usages = [resource.getrusage(who) for who in (resource.RUSAGE_SELF, resource.RUSAGE_CHILDREN)]
        result = {"failed": next(iter(recorder.failed), ""), "seconds": sum(u.ru_utime + u.ru_stime for u in usages)}
        (folder / "said.json").write_text(json.dumps(result), "utf-8")
    except BaseException:
        traceback.print_exc()
    finally:
        sys.stderr.flush()
        os._exit(status)


def check_for_false_positives(rows: Iterable[dict[str, Any]]) -> None:
    """Exit with an error if a test that caught a defect also fails on the unmodified package."""
    tests = sorted({row["by"] for row in rows if "::" in row["by"]})
    for _, run in run_tasks([(tests, None)], 1):
        if run.status:
            sys.exit(f"{run.failed} fails on the package as it is:\n{run.output}")


def report_defect(defect: Defect, run: Run) -> dict[str, Any]:
    is_caught = run.status != 0
    print(f"{'caught  ' if is_caught else 'SURVIVES'} {defect.name}  {run.failed}", file=sys.stderr, flush=True)
    return {
        "name": defect.name,
        "file": defect.file,
        "drawn": defect.drawn,
        "peers": defect.peers,
        "equivalent": defect.equivalent,
        "caught": is_caught,
        "by": run.failed or (f"the run ended with status {run.status}" if is_caught else ""),
        "seconds": round(run.seconds, 1),
    }


def select_defects(only: Sequence[str], finished: Collection[str]) -> Iterator[Defect]:
    """Yield the defects that ``only`` selects or, if it is empty, those that are not in ``finished``."""
    for defect in defects():
        if any(selector in (defect.name, defect.file) for selector in only) if only else defect.name not in finished:
            yield defect


def summarise_results(rows: Sequence[dict[str, Any]]) -> dict[str, Any]:
    """Return the results with the mutation score, which is the fraction of non-equivalent defects that were caught."""
    detectable = [row for row in rows if not row["equivalent"]]
    caught = sum(row["caught"] for row in detectable)
    commit = subprocess.run(["git", "rev-parse", "--short", "HEAD"], capture_output=True, text=True, cwd=ROOT)
    return {
        "command": "make mutants",
        "commit": commit.stdout.strip(),
        "date": date.today().isoformat(),
        "versions": {"python": platform.python_version()},
        "defects": len(rows),
        "not_run": len(defects()) - len(rows),
        "equivalent": len(rows) - len(detectable),
        "caught": caught,
        "score": caught / len(detectable),
        "cases": rows,
    }


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--out", type=Path, default=ROOT / "benchmarks" / "results" / "mutants.json")
    parser.add_argument("--only", nargs="*", default=[])
    parser.add_argument("--rest", action="store_true", help="only what has no result yet")
    parser.add_argument("--jobs", type=int, default=2)
    args = parser.parse_args()
    os.environ |= {"OMP_NUM_THREADS": "1", "TOKENIZERS_PARALLELISM": "false", "HF_HUB_OFFLINE": "1"}
    os.chdir(ROOT)
    for name in LIBRARIES:
        __import__(name)
    gc.freeze()  # The garbage collector skips the imported objects from now on, in the forks too.
    compileall.compile_dir(PACKAGE, quiet=1)
    rows = {row["name"]: row for row in json.loads(args.out.read_text("utf-8"))["cases"]} if args.out.exists() else {}
    selected = list(select_defects(args.only, rows if args.rest else ()))
    rows = rows if args.only or args.rest else {}
    for index, run in run_tasks([(tier(defect.file), defect) for defect in selected], args.jobs):
        rows[selected[index].name] = report_defect(selected[index], run)
        _save(args.out, rows)
    check_for_false_positives(rows[defect.name] for defect in selected)
    if slow_rows := [row for row in rows.values() if not row["caught"] and (row["seconds"] or 0) > TIER_SECONDS]:
        sys.exit(f"the tests of {slow_rows[0]['file']} take {slow_rows[0]['seconds']} s, a tier at most {TIER_SECONDS}")


def _save(out: Path, rows: Mapping[str, dict[str, Any]]) -> None:
    summary = summarise_results([rows[defect.name] for defect in defects() if defect.name in rows])
    out.write_text(json.dumps(summary, indent=1) + "\n", "utf-8")


if __name__ == "__main__":
    main()

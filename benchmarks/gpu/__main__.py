"""Checks and benchmarks every stage on one GPU, and writes one JSON file: ``make bench NAME=gpu ARGS="--out FILE"``.

This process does not import torch. Each stage runs in its own process, which does its imports while the previous
stage runs. The file is rewritten after each stage.
"""

from __future__ import annotations

import argparse
import contextlib
import importlib.util
import json
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from datetime import date
from pathlib import Path
from typing import Any

from benchmarks.gpu import processes
from benchmarks.gpu.plan import BESIDE, CHECKS, SIZES, STAGES, planned
from benchmarks.gpu.processes import HERE, ROOT, Waiting, say
from benchmarks.gpu.report import format_report
from benchmarks.gpu.results import Case, lines, reached, table

PEERS = ROOT / "benchmarks" / "peers" / ".venv" / "bin" / "python"
LONGEST = {"checks": 200.0, "machine": 150.0, "real": 200.0}
"""The time limits of stages in seconds. Other stages and the peers get 100 seconds."""
LATE = 30.0
"""The number of seconds by which a running stage may exceed --minutes."""


def options() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.gpu", description=(__doc__ or "").partition("\n\n")[0])
    parser.add_argument("--out", type=Path, required=True, help="path of the results file")
    parser.add_argument("--report", type=Path, help="also write the checks as a Markdown report")
    parser.add_argument("--size", choices=SIZES, default="1B", help="size of the random Llama (default: 1B)")
    parser.add_argument("--device", default="cuda")
    for name, choices in (("only", STAGES), ("checks", CHECKS)):
        text = f"run only some of: {', '.join(choices)}"
        parser.add_argument(f"--{name}", nargs="+", choices=choices, default=list(choices), metavar="NAME", help=text)
    parser.add_argument("--modes", nargs="+", choices=("full", "lora"), default=["full", "lora"])
    parser.add_argument("--minutes", type=float, default=8.0, help="start no stage after this time (default: 8)")
    parser.add_argument("--seconds", type=float, default=6.0, help="duration of each case's timed steps (default: 6)")
    parser.add_argument("--repeats", type=int, default=1, help="runs of each stage and of its peer (default: 1)")
    parser.add_argument("--peer-python", default="auto", help="an interpreter that has TRL, or none to skip the peer")
    return parser


def peer_python(requested: str) -> tuple[str | None, str]:
    """Return the peer's interpreter, or None and the reason why there is none."""
    if requested == "none":
        return None, "--peer-python none"
    if requested != "auto":
        return requested, ""
    if importlib.util.find_spec("trl") is not None:
        return sys.executable, ""
    if PEERS.is_file():
        return str(PEERS), ""
    return (
        None,
        "trl is not importable and benchmarks/peers/.venv does not exist; run `make peers` or set --peer-python",
    )


@dataclass
class Run:
    """The options of a benchmark run and its results so far."""

    given: argparse.Namespace
    work: Path
    peer: str | None
    waiting: Waiting
    began: float = field(default_factory=time.monotonic)
    facts: dict[str, Any] = field(default_factory=dict)
    checks: list[dict[str, Any]] = field(default_factory=list)
    cases: list[dict[str, Any]] = field(default_factory=list)
    troubles: list[dict[str, str]] = field(default_factory=list)
    """The stages that failed or were skipped, with the reasons."""
    took: dict[str, float] = field(default_factory=dict)
    """The seconds spent on each stage, and on all peers together."""

    @property
    def left(self) -> float:
        return 60 * self.given.minutes - (time.monotonic() - self.began)

    def ask(self, stage: str, mode: str = "", **overrides: Any) -> list[dict[str, Any]]:
        """Send a stage to the waiting process, and start a new process for the next stage."""
        current, self.waiting = self.waiting, processes.ours(self.work)
        settings = {name: getattr(self.given, name) for name in ("size", "device", "seconds")} | overrides
        job = {"stage": stage, "mode": mode, "work": str(self.work), "limits": self.facts.get("limits"), **settings}
        with self._clock(f"{stage} {mode}".strip()):
            is_only_stage = self.given.only == [stage]
            limit = self.left + LATE
            return current.ask(job, limit if is_only_stage else min(LONGEST.get(stage, 100.0), limit))

    def ask_peer(self, process: Waiting, job: Mapping[str, Any]) -> dict[str, Any]:
        with self._clock("peers"):
            messages = process.ask(job, min(100.0, self.left + LATE))
        return messages[-1] if messages else {"failed": "the process produced no output"}

    @contextlib.contextmanager
    def _clock(self, name: str) -> Iterator[None]:
        began = time.monotonic()
        yield
        self.took[name] = round(self.took.get(name, 0.0) + time.monotonic() - began, 1)

    def trouble(self, what: str, reason: str) -> None:
        self.troubles.append({"what": what, "reason": reason})
        say(f"{what}: {reason}")

    def write(self) -> None:
        result = {
            "command": f"python -m benchmarks.gpu {' '.join(sys.argv[1:])}",
            "commit": commit(),
            "date": date.today().isoformat(),
            "hardware": self.facts.get("hardware"),
            "versions": self.facts.get("versions"),
            "size": self.given.size,
            "limits": self.facts.get("limits"),
            "checks": self.checks,
            "reached": reached(self.cases),
            "cases": self.cases,
            "troubles": self.troubles,
            "seconds": self.took,
        }
        temporary = self.given.out.with_name(f".{self.given.out.name}")
        temporary.write_text(json.dumps(result, indent=1) + "\n")
        temporary.replace(self.given.out)
        if self.given.report is not None:
            self.given.report.write_text(format_report(result), "utf-8")


def commit() -> str:
    with contextlib.suppress(OSError):
        process = subprocess.run(["git", "rev-parse", "--short", "HEAD"], cwd=HERE, capture_output=True, text=True)
        return process.stdout.strip()
    return ""


def main() -> int:
    args = options().parse_args()
    args.out = args.out.resolve()
    args.out.parent.mkdir(parents=True, exist_ok=True)
    python, reason = peer_python(args.peer_python)
    with tempfile.TemporaryDirectory(prefix="fairlead-gpu-", ignore_cleanup_errors=True) as folder:
        run = Run(args, Path(folder), python, processes.ours(Path(folder)))
        if python is None:
            run.trouble("peers", reason)
        try:
            machine(run)
            for stage, mode in planned(args.only, args.size, args.modes):
                name = f"{stage} {mode}".strip()
                try:
                    if run.left <= 0:
                        run.trouble(name, f"skipped: the limit of {args.minutes:g} minutes was reached")
                    elif stage == "checks":
                        check(run)
                    else:
                        measure(run, stage, mode)
                except Exception as error:  # Continue with the other stages.
                    run.trouble(name, f"{type(error).__name__}: {error}")
                run.write()
        finally:
            run.waiting.end()
    return summary(run)


def machine(run: Run) -> None:
    """Measure the limits of the device, and write the base model to disk."""
    for message in run.ask("machine"):
        if "failed" in message:
            run.trouble("machine", message["failed"])
        run.facts |= {key: value for key, value in message.items() if key in ("limits", "hardware", "versions")}
    run.write()
    if "limits" not in run.facts:
        raise SystemExit(f"cannot measure the device {run.given.device}: {run.troubles[-1]['reason']}")


def check(run: Run) -> None:
    """Run all checks. If one crashes its process, run the remaining ones in a new process."""
    names = list(run.given.checks)
    while names:
        messages = run.ask("checks", names=names) if run.left > 0 else [{"failed": "no time was left"}]
        run.checks += [message["check"] for message in messages if "check" in message]
        started, done = ([message[key] for message in messages if key in message] for key in ("begins", "done"))
        reason = next((message["failed"] for message in messages if "failed" in message), "its process ended")
        broken = [name for name in started if name not in done] if started else names
        run.checks += [{"check": name, "case": "", "status": "failed", "reason": reason} for name in broken]
        names = [name for name in names if name not in (*done, *broken)]


def measure(run: Run, stage: str, mode: str) -> None:
    """Run a stage and its peer alternately on the same rows."""
    name, cases, peer_results = f"{stage} {mode}".strip(), dict[str, list[Case]](), dict[str, list[dict[str, Any]]]()
    for number in range(run.given.repeats):
        if number and run.left <= 0:
            break
        peer_process = processes.peer(run.work, run.peer) if run.peer is not None and stage in BESIDE else None
        try:
            for message in run.ask(stage, mode):
                if "failed" in message:
                    run.trouble(name, message["failed"])
                if "name" not in message:
                    continue
                case = Case(**message)
                cases.setdefault(case.name, []).append(case)
                if peer_process is None or case.job is None:
                    continue
                peer_result = run.ask_peer(peer_process, case.job)
                if "failed" in peer_result:
                    run.trouble(f"{case.name}, the peer", peer_result["failed"])
                else:
                    peer_results.setdefault(case.name, []).append(peer_result)
        finally:
            if peer_process is not None:
                peer_process.end()
    for case_name, repeats in cases.items():
        results = lines(repeats, peer_results.get(case_name, []))
        run.cases += results
        say(table(results))


def summary(run: Run) -> int:
    """Print a summary. Return 1 if a check failed or anything other than a peer is missing, and 0 otherwise."""
    for result in run.checks:
        figures = f"{result['measured']:.2g}, bound {result['bound']:.2g}" if "measured" in result else result["reason"]
        if result["status"] != "passed":
            say(f"{result['status']:8} {result['check']}: {result['case']}: {figures}")
    for case, shares in reached(run.cases).items():
        say(f"{case}: {', '.join(f'{value:.3g} {metric}' for metric, value in shares.items())}")
    counts = Counter(result["status"] for result in run.checks)
    totals = ", ".join(f"{counts[status]} {status}" for status in ("passed", "failed", "skipped"))
    say(f"checks: {totals}; {run.given.out}")
    return int(counts["failed"] > 0 or any("peer" not in result["what"] for result in run.troubles))


if __name__ == "__main__":
    sys.exit(main())

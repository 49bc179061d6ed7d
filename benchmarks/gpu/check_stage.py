"""Lists the checks, and runs them in several processes. This module does not import torch."""

from __future__ import annotations

import json
import sys
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from benchmarks.gpu.bench import Bench
from benchmarks.gpu.processes import Job, run_job

CHECKS = {
    "forest": "check_attention:forest",
    "compiled layers": "check_passes:compiled_layers",
    "stages": "check_runs:stages",
    "compiling": "check_attention:compiling",
    "graphs": "check_passes:graphs",
    "masks": "check_attention:masks",
    "head": "check_numbers:head",
    "kernels": "check_numbers:kernels",
    "memory savers": "check_numbers:memory_savers",
    "roles": "check_models:roles",
    "sampler": "check_models:sampler",
    "keyed sampling": "check_models:keyed_sampling",
    "precision": "check_runs:precision",
    "quantised": "check_runs:quantised",
    "small updates": "check_first_run:small_updates",
    "long rows": "check_first_run:long_rows",
    "kernel packages": "check_first_run:kernel_packages",
    "vllm": "check_first_run:vllm",
    "sharding": "check_sharding:sharding",
}
"""Maps the name of each check to its module and function. The slowest come first."""
MAX_PROCESSES = 6


def run_checks(bench: Bench, names: Sequence[str]) -> Iterator[dict[str, Any]]:
    count = min(MAX_PROCESSES, bench.num_processes, len(names))
    with ThreadPoolExecutor(count) as pool:
        for results in pool.map(lambda first: _run_in_turn(bench, names[first::count]), range(count)):
            yield from results


def _run_in_turn(bench: Bench, names: Sequence[str]) -> list[dict[str, Any]]:
    """If a check ends its process, the remaining ones run in a new one."""
    results: list[dict[str, Any]] = []
    while names:
        command = [sys.executable, "-m", "benchmarks.gpu.scenarios", "checks", bench.device, *names]
        outcome = run_job(bench, Job(f"checks from {names[0]}", [command], bench.seconds))
        file = outcome.folder / "messages.jsonl"
        lines = file.read_text("utf-8").splitlines() if file.is_file() else []
        messages = [json.loads(line) for line in lines if line.endswith("}")]

        results += [message["check"] for message in messages if "check" in message]
        started, done = ([message[key] for message in messages if key in message] for key in ("begins", "done"))
        broken = [name for name in started if name not in done] if started else names
        results += [{"check": name, "case": "", "status": "failed", "reason": outcome.failure} for name in broken]
        names = [name for name in names if name not in (*done, *broken)]
    return results

"""Finds a peer's fastest set-up for a job on this machine, by timing the first steps of each candidate."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from statistics import fmean
from typing import Any

from benchmarks.speed.protocol import Round

Job = Mapping[str, Any]
Setup = dict[str, Any]
"""Fields of a job that `trl_side` reads."""

FEATURES = ("avx2", "avx512f", "avx512_bf16", "amx_bf16", "avx512_vnni")
BFLOAT16_FEATURES = {"avx512_bf16", "amx_bf16"}
TRIAL_SHARE = 0.08
MIN_TRIAL_STEPS = 3
"""The first step includes the start of the process, and is not timed."""


def list_features() -> list[str]:
    """Return the processor's instructions that decide the speed of a matmul."""
    flags = next(line for line in Path("/proc/cpuinfo").read_text("utf-8").splitlines() if line.startswith("flags"))
    return [name for name in FEATURES if name in flags.split()]


def list_changes(job: Job, features: Sequence[str]) -> list[Setup]:
    """Return what a user could try. Without hardware for it, bfloat16 is several times slower, and is left out."""
    changes: list[Setup] = [{"bfloat16": True}] if BFLOAT16_FEATURES & set(features) else []
    if job["algorithm"] == "sft":  # TRL's DPO ignores `padding_free`.
        changes += [{"layout": "padding_free"}, {"layout": "packing"}]
    if (num_rows := job["prompts"] * job["samples"]) > 8:
        changes.append({"micro_batch": num_rows})
    return changes


def find_fastest(job: Job, features: Sequence[str], run_steps: Callable[[Job, int], list[Round]]) -> Setup:
    """Try one change after the other, and keep those that save time."""
    changes = list_changes(job, features)
    if not changes:
        return {}
    num_steps = min(job["rounds"], max(MIN_TRIAL_STEPS, round(TRIAL_SHARE * job["rounds"])))

    def measure(setup: Setup) -> float:
        _, *steps = run_steps({**job, **setup}, num_steps)[:num_steps]
        seconds = fmean(each["seconds"] for each in steps) * steps[0]["num_steps"]
        print(f"trial of {setup}: about {seconds:.0f} s for all steps", flush=True)
        return seconds

    best: Setup = {}
    best_seconds = measure(best)
    for change in changes:
        if (seconds := measure(best | change)) < best_seconds:
            best, best_seconds = best | change, seconds
    return best

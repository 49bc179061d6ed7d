"""Runs the correctness checks on the device. Each reports a measurement and its bound, and a failure does not stop
the rest.
"""

from __future__ import annotations

import contextlib
import importlib
import json
import math
import traceback
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
from benchmarks.gpu.check_stage import CHECKS

from fairlead.models.precision import get_half_dtype


@dataclass(frozen=True, slots=True)
class Place:
    """The device and working directory of a check."""

    device: str
    work: Path

    @property
    def on_gpu(self) -> bool:
        return self.device.startswith("cuda")

    @property
    def half(self) -> torch.dtype:
        """The 16-bit type that a run uses on this device, which is float16 on a T4."""
        return get_half_dtype(torch.device(self.device)) or torch.bfloat16

    @property
    def half_name(self) -> str:
        return str(self.half).removeprefix("torch.")


@dataclass(frozen=True, slots=True)
class Found:
    """The result of a check. It passes if ``measured`` does not exceed ``bound``."""

    case: str
    measured: float
    bound: float
    note: str = ""


@dataclass(frozen=True, slots=True)
class Skipped:
    """A case that cannot run on this machine, with the reason."""

    case: str
    reason: str


Check = Callable[[Place], Iterator[Found | Skipped]]


def find(name: str) -> Check:
    module, _, function = CHECKS[name].partition(":")
    return getattr(importlib.import_module(f"benchmarks.gpu.{module}"), function)


def run(job: Mapping[str, Any]) -> Iterator[dict[str, Any]]:
    """Yield the results of the checks in ``job``. Re-raise CUDA errors, from which the device cannot recover."""
    place = Place(job["device"], Path(job["work"]) / "checks")
    place.work.mkdir(parents=True, exist_ok=True)
    torch.backends.cuda.matmul.allow_tf32 = False
    for name in job["names"]:
        yield {"begins": name}
        fatal_error = None
        with contextlib.suppress(ImportError):
            torch._dynamo.reset()  # pyright: ignore[reportPrivateImportUsage]
        try:
            for outcome in find(name)(place):
                yield {"check": to_record(name, outcome)}
        except Exception as error:
            traceback.print_exc()
            message = (str(error).strip() or type(error).__name__).splitlines()[0]
            reason = f"{type(error).__name__}: {message}"
            yield {"check": {"check": name, "case": "", "status": "failed", "reason": reason}}
            fatal_error = error if "CUDA error" in str(error) else None
        yield {"done": name}
        if fatal_error is not None:
            raise fatal_error


def to_record(name: str, outcome: Found | Skipped) -> dict[str, Any]:
    if isinstance(outcome, Skipped):
        return {"check": name, "case": outcome.case, "status": "skipped", "reason": outcome.reason}
    passed = math.isfinite(outcome.measured) and outcome.measured <= outcome.bound
    return {
        "check": name,
        "case": outcome.case,
        "status": "passed" if passed else "failed",
        "measured": outcome.measured,
        "bound": outcome.bound,
    } | ({"note": outcome.note} if outcome.note else {})


def main(device: str, *names: str) -> None:
    with Path("messages.jsonl").open("w", encoding="utf-8") as messages:
        for message in run({"device": device, "work": Path.cwd(), "names": names}):
            print(json.dumps(message), file=messages, flush=True)  # What is written survives a crash.

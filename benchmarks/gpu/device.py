"""Measures the matmul and copy speed of a device, and writes it to machine.json with the library versions."""

from __future__ import annotations

import contextlib
import json
import platform
import statistics
import sys
import time
from collections.abc import Callable
from importlib.metadata import PackageNotFoundError, version
from pathlib import Path
from typing import Any

import torch
from benchmarks.gpu import formulas

from fairlead.models.precision import get_half_dtype

PACKAGES = ("fairlead-align", "torch", "transformers", "peft", "tokenizers", "safetensors", "triton",
            "bitsandbytes", "liger-kernel", "flash-linear-attention", "vllm")  # fmt: skip


def synchronise(device: str) -> None:
    if device.startswith("cuda"):
        torch.cuda.synchronize()


def now(device: str) -> float:
    """Return the time in seconds after waiting for the device to finish its work."""
    synchronise(device)
    return time.perf_counter()


def seconds(
    device: str, work: Callable[[], object], *, repeats: int = 10, warmup: int = 3, at_most: float = 60.0
) -> list[float]:
    """Return the duration of each repeat. No repeat starts after ``at_most`` seconds."""
    for _ in range(warmup):
        work()
    durations: list[float] = []
    while not durations or (len(durations) < repeats and sum(durations) < at_most):
        began = now(device)
        work()
        durations.append(now(device) - began)
    return durations


def limits(device: str) -> dict[str, Any]:
    """Return the operations and bytes per second, both measured and from the data sheet."""
    on_gpu = device.startswith("cuda")
    dtype = get_half_dtype(torch.device(device)) or torch.float32
    side, copied = (8192, 2 << 30) if on_gpu else (512, 64 << 20)
    a, b = (torch.randn(side, side, device=device, dtype=dtype) for _ in range(2))
    matmul_seconds = statistics.median(seconds(device, lambda: a @ b))
    source = torch.empty(copied, dtype=torch.uint8, device=device).random_()
    target = torch.empty_like(source)
    copy = statistics.median(seconds(device, lambda: target.copy_(source)))
    nominal = formulas.nominal(torch.cuda.get_device_name()) if on_gpu else None
    return {
        "operations": {
            "how": f"a {side} x {side} x {side} product in {str(dtype).removeprefix('torch.')}, random numbers",
            "measured": 2 * side**3 / matmul_seconds,
            "nominal": nominal and nominal[0],
        },
        "bytes": {
            "how": f"a copy of {copied / (1 << 30):g} GiB on the device, bytes read and bytes written",
            "measured": 2 * copied / copy,
            "nominal": nominal and nominal[1],
        },
    }


def hardware(device: str) -> str:
    if not device.startswith("cuda"):
        return f"{torch.get_num_threads()} threads, {platform.processor() or platform.machine()}"
    gpu = torch.cuda.get_device_properties(torch.cuda.current_device())
    return f"{gpu.name}, {gpu.total_memory / (1 << 30):.0f} GiB, {gpu.multi_processor_count} multiprocessors"


def versions() -> dict[str, str]:
    installed = {"python": platform.python_version(), "cuda": str(torch.version.cuda)}
    for name in PACKAGES:
        with contextlib.suppress(PackageNotFoundError):
            installed[name] = version(name)
    return installed


if __name__ == "__main__":
    machine = {"hardware": hardware(sys.argv[1]), "versions": versions(), "limits": limits(sys.argv[1])}
    Path("machine.json").write_text(json.dumps(machine))

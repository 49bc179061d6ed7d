"""Where a run's time goes, under torch's profiler, and how near it comes to the limits of the machine.

Run as a script it is our side of one run: `products.py JOB RESULT`. Its time begins with the end of the first optimizer
step or round and ends with that of the last.
"""

from __future__ import annotations

import json
import math
import statistics
import sys
import tempfile
import timeit
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import torch

PRODUCTS = {"aten::mm": 0, "aten::addmm": 1, "aten::addmm_": 1, "mkldnn::_linear_pointwise": 0}
"""Which input is the first factor."""
STEP = "Optimizer.step"


def limits() -> dict[str, float]:
    """GFLOP/s of a large product in fp32, and GB/s at which memory is read."""
    square, long = torch.ones(2048, 2048), torch.ones(1 << 27)
    work = {"gflops": (2 * 2048**3, lambda: square @ square), "gb_per_second": (long.nbytes, long.sum)}
    return {
        name: size / 1e9 / statistics.median(timeit.repeat(call, number=1, repeat=9))
        for name, (size, call) in work.items()
    }


def least_seconds(first: Sequence[int], second: Sequence[int], machine: dict[str, float]) -> float:
    """Of a product of these shapes: its arithmetic, or reading both factors and writing the result."""
    inner = first[-1]
    rows, columns = math.prod(first) // inner, math.prod(second) // inner
    moved = 4 * (rows * inner + inner * columns + rows * columns)
    return max(2 * rows * inner * columns / machine["gflops"], moved / machine["gb_per_second"]) / 1e9


def shares(events: Sequence[Any], warmup: int, machine: dict[str, float]) -> dict[str, float]:
    """Per cent of the time after ``warmup`` steps; ``limit`` is what the products would take at the machine's best."""
    ends = sorted(event.time_range.end for event in events if event.name.startswith(STEP))
    first, last = ends[warmup - 1], ends[-1]
    spent = dict.fromkeys(("limit", "products", "attention", "optimizer"), 0.0)
    for event in (each for each in events if first < each.time_range.start < last):
        if event.name in PRODUCTS:
            one, other, *_ = event.input_shapes[PRODUCTS[event.name] :]
            spent["limit"] += 1e6 * least_seconds(one, other, machine)
            spent["products"] += event.self_cpu_time_total
        elif "flash_attention_for_cpu" in event.name:
            spent["attention"] += event.self_cpu_time_total
        elif event.name.startswith(STEP):
            spent["optimizer"] += event.cpu_time_total
    found = {name: 100 * each / (last - first) for name, each in spent.items()}
    return found | {"rest": 100 - found["products"] - found["attention"] - found["optimizer"]}


def measured(recipe: dict[str, Any], warmup: int) -> dict[str, float]:
    import fairlead

    before = limits()
    with tempfile.TemporaryDirectory() as folder, torch.profiler.profile(record_shapes=True) as found:
        fairlead.train(recipe | {"run": {"directory": folder, "name": "run"}})
    machine = {name: max(value, before[name]) for name, value in limits().items()}
    return {name: round(value, 1) for name, value in (machine | shares(found.events(), warmup, machine)).items()}


if __name__ == "__main__":
    Path(sys.argv[2]).write_text(json.dumps(measured(**json.loads(Path(sys.argv[1]).read_text()))))

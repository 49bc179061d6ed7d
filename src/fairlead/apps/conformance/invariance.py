"""Check that micro-batching, padding, packing and shared prompts do not change the gradient.

Each step comes from the algorithm's real data source. Every layout is compared with a single packed micro-batch.
"""

from __future__ import annotations

import itertools
import json
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from fairlead.apps.conformance.case import Rows, prompts
from fairlead.apps.conformance.pairs import PAIRS, pair_rows
from fairlead.apps.conformance.policies import TREE
from fairlead.apps.conformance.staged import assemble_run
from fairlead.apps.conformance.tasks import Task

BOUNDS = {torch.float64: 1e-12, torch.float32: 1e-5}
LAYOUTS = [
    {"data.packing": packing, "train.micro_batch_tokens": tokens}
    for packing, tokens in itertools.product(("best-fit", "none"), (8192, 24))
]
"""The layouts to compare. The first is the baseline: a single packed row with shared prompts."""


@dataclass(frozen=True, slots=True)
class InvarianceCase:
    """One algorithm whose gradient must not depend on the layout."""

    name: str
    algorithm: str
    settings: Mapping[str, Any]
    task: Task
    rows: Rows
    rewarded: bool = False
    mixed: Rows = field(default_factory=list)
    """Pretraining texts that are mixed into each step."""


PAIRED = {"train.batch_size": 64}
ROUND = {
    "max_new_tokens": TREE.length,
    "rollout_size": "all",
    "generation_batch_size": 64,
    "num_samples": 4,
    "kl_coef": 0.1,
}


def _create_online_case(name: str, algorithm: str, **fields: Any) -> InvarianceCase:
    settings = {f"{algorithm}.{key}": value for key, value in ROUND.items()}
    return InvarianceCase(
        name, algorithm, {"train.batch_size": 12, **settings}, TREE, prompts(TREE, 4), rewarded=True, **fields
    )


INVARIANCE_CASES: dict[str, InvarianceCase] = {
    case.name: case
    for case in (
        InvarianceCase("sft", "sft", PAIRED, PAIRS, pair_rows("demonstrations")[::6]),
        InvarianceCase("dpo", "dpo", PAIRED, PAIRS, pair_rows()[::6]),
        InvarianceCase("dpo-sft", "dpo", {**PAIRED, "dpo.loss": {"sigmoid": 1.0, "sft": 0.5}}, PAIRS, pair_rows()[::6]),
        InvarianceCase("dpo-aot", "dpo", {**PAIRED, "dpo.loss": "aot"}, PAIRS, pair_rows()[::6]),
        InvarianceCase("kto", "kto", PAIRED, PAIRS, pair_rows("labels")[::9]),
        InvarianceCase("bco", "bco", PAIRED, PAIRS, pair_rows("labels")[::9]),
        InvarianceCase("reward", "reward", PAIRED, PAIRS, pair_rows()[::6]),
        _create_online_case("rloo", "rloo"),
        _create_online_case("ppo", "ppo"),
        _create_online_case("ppo-ptx", "ppo", mixed=[{"text": text} for text in TREE.texts if text]),
    )
}


def invariance(name: str, folder: Path) -> dict[str, Any]:
    """Return a table row with the largest gradient difference over all layouts, in float64 and in float32."""
    case = INVARIANCE_CASES[name]
    errors = {dtype: _measure_largest_error(case, folder / str(dtype), dtype) for dtype in BOUNDS}
    return {
        "case": name,
        "algorithm": case.algorithm,
        "layouts": len(LAYOUTS),
        "float64": errors[torch.float64],
        "float32": errors[torch.float32],
        "pass": all(errors[dtype] <= bound for dtype, bound in BOUNDS.items()),
    }


def _measure_largest_error(case: InvarianceCase, folder: Path, dtype: torch.dtype) -> float:
    baseline: dict[str, Tensor] | None = None
    largest = 0.0
    for layout in LAYOUTS:
        settings = {**case.settings, **layout, **_write_pretraining_data(case, folder)}
        reward = case.task.reward if case.rewarded else None
        run = assemble_run(case.task, case.algorithm, settings, case.rows, folder, dtype=dtype, reward=reward)
        step = next(run.steps())
        run.move()
        gradients = run.gradients(step)
        if baseline is None:
            baseline = gradients
        else:
            largest = max(largest, max_relative_error(gradients, baseline))
    return largest


def _write_pretraining_data(case: InvarianceCase, folder: Path) -> dict[str, Any]:
    """Write the case's pretraining texts to a file, and return the settings that mix them in."""
    if not case.mixed:
        return {}
    folder.mkdir(parents=True, exist_ok=True)
    (folder / "text.jsonl").write_text("\n".join(map(json.dumps, case.mixed)), "utf-8")
    return {f"{case.algorithm}.ptx": {"path": str(folder / "text.jsonl"), "coef": 0.5, "batch_size": 8}}


def max_relative_error(found: Mapping[str, Tensor], wanted: Mapping[str, Tensor]) -> float:
    """Return the largest relative error ||found - wanted|| / ||wanted|| over all tensors.

    A tensor whose gradient is only rounding noise on both sides is skipped. That applies to key biases, which softmax
    ignores, and to the bias of a reward model's last norm, which shifts both scores of a pair equally.
    """
    assert found.keys() == wanted.keys()
    noise = 100 * max(torch.finfo(tensor.dtype).eps * float(tensor.norm()) for tensor in wanted.values())
    compared = [
        name
        for name in wanted
        if not name.endswith("k_proj.bias") and max(float(found[name].norm()), float(wanted[name].norm())) > noise
    ]
    return max(float((found[name] - wanted[name]).norm() / wanted[name].norm()) for name in compared)

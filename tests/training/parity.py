"""Computes the gradients of one training step on one or more ranks, with data that splits unevenly across them."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import load_file
from tests.end_to_end.rows import ALGORITHM_SETTINGS, ROWS, SCRATCH, SETTINGS, brevity
from torch import Tensor

from fairlead.algorithms import find
from fairlead.run.loading.build import PythonInputs, assemble
from fairlead.run.settings.resolve import resolve
from fairlead.training.gradient import backward
from fairlead.training.sharded_tensors import get_local_rows, get_local_shard
from fairlead.types import Ranks

STEP = {"train.micro_batch_tokens": 64, "data.eval_fraction": 0, "model.dtype": "float64"}


def compute_step_gradients(
    algorithm: str, ranks: Ranks, folder: Path, more: dict[str, Any] | None = None, rows: Any = None
) -> dict[str, Any]:
    """Return the gradients and metrics over all ranks, each rank's number of micro-batches, and the samples."""
    settings = {**SETTINGS, "model.scratch": SCRATCH, **ALGORITHM_SETTINGS.get(algorithm, {}), **STEP, **(more or {})}
    if settings.get("model.path"):
        settings["model.scratch"] = None
    recipe, definition = resolve({"algorithm": algorithm}, settings).recipe, find(algorithm)
    inputs = PythonInputs(data=rows or ROWS[algorithm], objects={"reward": brevity})
    stage, _ = assemble(recipe, definition, inputs, folder, ranks=ranks)
    source = definition.source(stage)
    randomize_parameters(stage.models.trainable, ranks)
    ranks.begin_step(1)
    micro_batches = next(iter(source))
    metrics = backward(stage.models, definition.passes(recipe.settings), micro_batches, ranks)
    return {
        "gradients": {
            n: gather_full_tensor(p.grad).clone() for n, p in stage.models.trainable.items() if p.grad is not None
        },
        "metrics": metrics,
        "micro_batches": ranks.gather(len(micro_batches)),
        "texts": [path.read_text() for path in sorted(folder.glob("rounds/000/*.jsonl"))],
        "tokens": read_sampled_tokens(folder),
    }


@torch.no_grad()
def randomize_parameters(parameters: Mapping[str, Tensor], ranks: Ranks) -> None:
    """Move the weights away from the reference, identically on all ranks.

    Losses that couple the examples of a batch would otherwise be trivial.
    """
    generator = torch.Generator().manual_seed(1)
    for parameter in parameters.values():
        values = 0.05 * torch.randn(parameter.shape, generator=generator, dtype=torch.float64)
        first, last = get_local_rows(parameter, ranks)
        get_local_shard(parameter).copy_(values[first:last] if values.ndim else values)


def gather_full_tensor(tensor: Any) -> Tensor:
    """Return the full version of a tensor that may be sharded across ranks."""
    return tensor.full_tensor() if hasattr(tensor, "full_tensor") else tensor


def read_sampled_tokens(folder: Path) -> list[list[int]]:
    """Return the tokens of each response in the first round, or an empty list if nothing was sampled."""
    path = folder / "rounds" / "000" / "round.safetensors"
    if not path.exists():
        return []
    tensors = load_file(path)
    return [ids.tolist() for ids in tensors["response_ids"].split(tensors["response_lengths"].tolist())]

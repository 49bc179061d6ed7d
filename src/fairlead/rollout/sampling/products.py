"""Builds the matmuls of decoding: one function for each group of linear layers that read the same input.

An accelerator multiplies by a copy of the weights into which the adapters are merged, once per round. In 16 bits, the
sum is rounded stochastically, so that updates below the rounding step keep their effect. Without room for that copy,
the weights are read in place, and the adapters of a group take two more matmuls. `cpu` has the matmuls in float32.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional as F

from fairlead.models.fast import lora_layers
from fairlead.models.fast.frozen_product import JoinedWeights, get_weight_shape
from fairlead.models.fast.projections import get_base, is_4bit, is_quantised
from fairlead.models.lora.targets import is_linear
from fairlead.models.roles import Models
from fairlead.ops.half_precision import add_factors_to_product
from fairlead.ops.rounding import DROPPED_BITS, add_small_update
from fairlead.rollout.sampling import linears
from fairlead.rollout.sampling.linears import Matmul
from fairlead.rollout.sampling.static_memory import StaticMemory

MAX_MERGED_SHARE = 0.2
"""The share of the device's memory that the merged copy may take."""


def count_merged_bytes(models: Models, total_memory: int) -> int:
    """Return the size of the merged copy on an accelerator, or 0 if the model gets none."""
    if not (
        models.is_peft or models.is_for_inference
    ):  # The optimizer needs the memory, and there is no adapter to merge.
        return 0

    network = models.causal
    head = network.get_output_embeddings()
    skipped = {part for name, part in network.named_modules() if "lora_" in name}
    if head is not None:
        skipped.update(head.modules())
    bases = {get_base(module) for module in network.modules() if is_linear(module) and module not in skipped}
    size = models.backend.compute_dtype.itemsize * sum(torch.Size(get_weight_shape(base)).numel() for base in bases)
    return size if size <= MAX_MERGED_SHARE * total_memory else 0


def build_matmul(members: Sequence[Any], dtype: torch.dtype, memory: StaticMemory, *, may_merge: bool) -> Matmul:
    """Return the matmul of a group. What it copies is in ``memory``, where a CUDA graph finds the next round's too."""

    def store(name: str, values: Tensor) -> Tensor:
        return memory.store((*members, name), values)

    bases = [get_base(member) for member in members]
    joined = JoinedWeights(bases)
    is_plain = not any(map(is_quantised, bases))
    must_cast = is_plain and any(base.weight.dtype != dtype for base in bases)
    has_adapters = any(hasattr(member, "lora_A") for member in members)
    if (bias := linears.join_biases(members, dtype)) is not None:
        bias = store("bias", bias)

    if must_cast or (may_merge and (has_adapters or not joined.is_one_matrix)):
        return partial(F.linear, weight=store("merged", linears.merge_weights(members, dtype)), bias=bias)
    if linears.uses_dora(members):
        return linears.concatenate(members)

    down, up = linears.join_factors(members, dtype)
    factors = (store("down", down), store("up", up)) if len(down) else None
    if joined.is_one_matrix:
        return partial(_multiply_one_matrix, weight=joined.read(dtype), bias=bias, factors=factors)
    return partial(_multiply_each, bases=bases, factors=factors)


def _multiply_one_matrix(
    rows: Tensor, weight: Tensor, bias: Tensor | None, factors: tuple[Tensor, Tensor] | None
) -> Tensor:
    """The product accumulates onto the update, and the bias comes last, as in `lora_layers`."""
    if factors is None:
        return F.linear(rows, weight, bias)
    down, up = factors
    output = add_factors_to_product(F.linear(rows, down), up, rows, weight)
    return output if bias is None else output.add_(bias)


def _multiply_each(rows: Tensor, bases: Sequence[Any], factors: tuple[Tensor, Tensor] | None) -> Tensor:
    update = None if factors is None else _compute_update(rows, *factors)
    if rows.dtype in DROPPED_BITS and len(rows) <= lora_layers.MAX_FUSED_ROWS and all(map(is_4bit, bases)):
        output = linears.concatenate(bases)(rows)  # bitsandbytes multiplies by the codes, without dequantising them.
        return output if update is None else add_small_update(output, update)

    widths = [get_weight_shape(base)[0] for base in bases]
    updates = [None] * len(bases) if update is None else update.split(widths, 1)
    pairs = zip(bases, updates, strict=True)
    return linears.concatenate([partial(lora_layers.multiply, base, part) for base, part in pairs])(rows)


def _compute_update(rows: Tensor, down: Tensor, up: Tensor) -> Tensor:
    return F.linear(F.linear(rows, down), up)

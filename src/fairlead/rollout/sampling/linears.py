"""Reads the weights of linear layers, which may be quantised and may have LoRA or DoRA adapters."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from fairlead.models import patches
from fairlead.models.fast import dora, lora_layers
from fairlead.models.fast.frozen_product import JoinedWeights, get_weight_shape
from fairlead.models.fast.projections import get_base, is_quantised
from fairlead.models.lora.rounding import round_weights
from fairlead.models.patches import Patch
from fairlead.ops.half_precision import at_least_fp32

Matmul = Callable[[Tensor], Tensor]
"""Maps rows [N, I] to the concatenated outputs [N, sum of O] of some linear layers."""


def is_supported(module: Any) -> bool:
    """Return whether a module is a linear layer whose result follows from its weights and adapters alone."""
    base = get_base(module)
    if not (type(base) is nn.Linear or type(base).__name__ == "Conv1D" or is_quantised(base)):
        return False
    for part in {module, base}:
        has_hooks = part._forward_hooks or part._forward_pre_hooks
        if has_hooks or patches.is_replaced(part, besides=(Patch.INT8, Patch.KERNEL, Patch.LORA)):
            return False
    if module is base:
        return True

    is_known_dora = lora_layers.is_installed(module) and len(module.active_adapters) == 1
    is_special = module.merged or (module.lora_variant and not is_known_dora) or any(module.lora_bias.values())
    return type(module).__name__ in lora_layers.WRAPPERS and not is_special


def list_adapters(module: Any) -> list[str]:
    return dora.list_active(module) if hasattr(module, "lora_A") else []


def uses_dora(modules: Sequence[Any]) -> bool:
    return any(dora.is_dora(module, name) for module in modules for name in list_adapters(module))


def merge_weights(modules: Sequence[Any], dtype: torch.dtype) -> Tensor:
    """Return the concatenated weights [sum of O, I] with their active adapters, in new memory."""
    shapes = [get_weight_shape(get_base(module)) for module in modules]
    merged = modules[0].weight.data.new_empty(sum(height for height, _ in shapes), shapes[0][1], dtype=dtype)
    for module, part in zip(modules, merged.split([height for height, _ in shapes]), strict=True):
        weight = JoinedWeights([get_base(module)]).read(dtype)
        if names := list_adapters(module):
            down, up = join_factors([module], at_least_fp32(dtype))
            weight = weight.to(up.dtype, copy=True).addmm_(up, down)  # Autocast leaves in-place operations alone.
            if uses_dora([module]):
                weight *= dora.get_scale(module, names[0])[:, None]
            weight = round_weights(weight, dtype, "decoding")
        part.copy_(weight)
    return merged


def join_factors(modules: Sequence[Any], dtype: torch.dtype) -> tuple[Tensor, Tensor]:
    """Return the active adapters as two factors [rank, I] and [sum of O, rank]. The rank may be 0."""
    downs: list[Tensor] = []
    ups: list[Tensor] = []
    for module in modules:
        height, width = get_weight_shape(get_base(module))
        names = list_adapters(module)
        empty = module.weight.data.new_empty(0, dtype=dtype)
        downs += [empty.view(0, width), *(module.lora_A[name].weight.to(dtype) for name in names)]
        own_ups = [(module.lora_B[name].weight * module.scaling[name]).to(dtype) for name in names]
        ups.append(torch.cat([empty.view(height, 0), *own_ups], 1))
    return torch.cat(downs), torch.block_diag(*ups)


def join_biases(modules: Sequence[Any], dtype: torch.dtype) -> Tensor | None:
    bases = [get_base(module) for module in modules]
    if all(base.bias is None for base in bases):
        return None

    parts: list[Tensor] = []
    for base in bases:
        if base.bias is None:
            num_outputs, _ = get_weight_shape(base)
            parts.append(base.weight.data.new_zeros(num_outputs, dtype=dtype))
        else:
            parts.append(base.bias.to(dtype))
    return torch.cat(parts)


def concatenate(matmuls: Sequence[Matmul]) -> Matmul:
    if len(matmuls) == 1:
        return matmuls[0]
    return lambda rows: torch.cat([matmul(rows) for matmul in matmuls], 1)

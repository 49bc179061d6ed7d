"""The scale that DoRA gives each output of a layer: m / ||W + s B A|| (Liu et al. 2024, equation 5).

peft computes the norms in every call, from an identity matrix of the input's width, and in the dtype of the input.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor

from fairlead.models.loading.quantised_linear import find_dequantiser
from fairlead.ops.half_precision import at_least_fp32

CHUNK_ELEMENTS = 1 << 23


def is_dora(layer: Any, name: str) -> bool:
    return type(layer.lora_variant.get(name)).__name__ == "DoraLinearVariant"


def list_active(layer: Any) -> list[str]:
    """Return the names of the adapters that a LoRA layer applies."""
    return [] if layer.disable_adapters else [name for name in layer.active_adapters if name in layer.lora_A]


@torch.no_grad()
def compute_norms(layer: Any, name: str) -> Tensor:
    """Return the norms [O] in at least float32. As in section 4.3 of the paper, they get no gradient."""
    base = layer.base_layer
    down, up = layer.lora_A[name].weight, layer.lora_B[name].weight
    dtype = at_least_fp32(up.dtype)
    if (read_weight := find_dequantiser(base, dtype)) is not None:
        weight = read_weight()
    else:
        weight = base.weight.t() if type(base).__name__ == "Conv1D" else base.weight
    if weight.is_meta:
        return up.new_empty(len(up), dtype=dtype)

    size = max(1, CHUNK_ELEMENTS // weight.shape[1])
    with torch.autocast(weight.device.type, enabled=False):
        chunks = (
            torch.addmm(rows.to(dtype), factor.to(dtype), down.to(dtype), alpha=layer.scaling[name])
            for rows, factor in zip(weight.split(size), up.split(size), strict=True)
        )
        return torch.cat([torch.linalg.norm(chunk, dim=1) for chunk in chunks])


def get_scale(layer: Any, name: str) -> Tensor:
    """Return the scale [O]. Outside `hold_scales`, it is computed now, and is differentiable in the magnitude."""
    if getattr(layer, "holds_scale", False) and name in layer.held_scales and not torch.is_grad_enabled():
        return layer.held_scales[name]
    return layer.lora_magnitude_vector[name].weight / compute_norms(layer, name)


@contextmanager
def hold_scales(layers: list[Any]) -> Iterator[None]:
    """Compute the scales of the active adapters once for a block in which no weight changes.

    Each is written to the same memory in every round, because a CUDA graph keeps reading that address.
    """
    adapted = [(layer, name) for layer in layers for name in list_active(layer) if is_dora(layer, name)]
    with torch.no_grad():
        for layer, name in adapted:
            scale = get_scale(layer, name)
            held = vars(layer).setdefault("held_scales", {})
            if name in held and held[name].device == scale.device:
                held[name].copy_(scale)
            else:
                held[name] = scale

    earlier = [getattr(layer, "holds_scale", False) for layer, _ in adapted]
    for layer, _ in adapted:
        layer.holds_scale = True
    try:
        yield
    finally:
        for (layer, _), was_holding in zip(adapted, earlier, strict=True):
            layer.holds_scale = was_holding


@torch.no_grad()
def reset_magnitudes(layers: list[Any], name: str) -> None:
    """Give a new adapter a scale of exactly 1. peft starts it from norms that are rounded to the base's dtype."""
    for layer in layers:
        if is_dora(layer, name) and not layer.lora_B[name].weight.is_meta:
            layer.lora_magnitude_vector[name].weight.copy_(compute_norms(layer, name))

"""Multiplies a few float32 rows by a 4-bit weight on a CPU.

bitsandbytes writes the whole dequantised weight to new memory for every token, which takes longer than the matmul.
Here it dequantises one tile at a time, which stays in the processor's cache. The weights are the same.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional as F

from fairlead.models import patches
from fairlead.ops import onednn

TILE_ELEMENTS = 1 << 20


def can_tile(layer: Any, dtype: torch.dtype) -> bool:
    """Return whether this is a 4-bit layer that computes in float32 on a CPU, and whose rows are whole blocks."""
    if type(layer).__name__ != "Linear4bit" or patches.is_replaced(layer):
        return False
    weight = layer.weight
    if not weight.is_cpu or weight.dtype != torch.uint8 or weight.quant_state is None:
        return False
    return dtype == layer.compute_dtype == torch.float32 and layer.in_features % weight.quant_state.blocksize == 0


def build_tiled_matmul(layer: Any) -> Callable[[Tensor], Tensor]:
    """Return a function that computes a layer for which `can_tile` is true."""
    from bitsandbytes.functional import QuantState, dequantize_4bit, dequantize_blockwise

    state = layer.weight.quant_state
    height = layer.out_features
    width = layer.in_features
    scales = dequantize_blockwise(state.absmax, state.state2) + state.offset if state.nested else state.absmax
    rows = max(1, TILE_ELEMENTS // width)
    form = {name: getattr(state, name) for name in ("blocksize", "quant_type", "dtype")}
    parts = (values.view(height, -1).split(rows) for values in (layer.weight.data, scales.float()))
    tiles = [
        (codes.view(-1, 1), QuantState(tile_scales.view(-1), torch.Size((len(codes), width)), **form))
        for codes, tile_scales in zip(*parts, strict=True)
    ]
    linear = onednn.linear if onednn.is_faster() and onednn.is_available() else F.linear

    def matmul(states: Tensor) -> Tensor:
        outputs = torch.cat([linear(states, dequantize_4bit(*tile).float()) for tile in tiles], -1)
        return outputs if layer.bias is None else outputs.add_(layer.bias)

    return matmul

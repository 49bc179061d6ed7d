"""Decodes from float16 copies of frozen weights on x86 CPUs, when the copies lose nothing.

With few rows, decoding is bound by reading the weights. Most checkpoints are published in 16 bits, so under LoRA their
float32 weights fit float16 as they are. So do the integer codes of 8-bit weights. FBGEMM widens them inside the matmul,
which still computes in float32.
"""

from __future__ import annotations

import functools
import warnings
from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional as F

from fairlead.models.loading.quantize import is_weight_only_int8

Matmul = Callable[[Tensor], Tensor]

MIN_ELEMENTS = 1 << 18
"""A smaller weight stays in the processor's cache, so nothing is gained."""
MAX_ERROR = 2.0**-24
"""The relative error that a copy may have, which is the rounding error of float32. Only subnormal numbers cause it."""

_OPS: Any = torch.ops.quantized


class FrozenWeights:
    """Keeps the copies for one loaded model from round to round, because packing them takes seconds."""

    def __init__(self) -> None:
        self._copies: dict[tuple[Any, ...], tuple[list[tuple[int, int]], Matmul | None]] = {}

    def build_matmul(self, modules: Sequence[Any]) -> Matmul | None:
        """Return a function that concatenates the outputs of linear layers, or None if they have no exact copy."""
        layers = tuple(module.base_layer if hasattr(module, "lora_A") else module for module in modules)
        parameters = [parameter for layer in layers for parameter in layer.parameters()]
        if any(parameter.requires_grad for parameter in parameters) or not is_available():
            return None
        if any(getattr(module, "lora_variant", None) for module in modules):  # DoRA also scales the frozen weight.
            return None
        versions = [(parameter.data_ptr(), parameter._version) for parameter in parameters]
        if layers not in self._copies or self._copies[layers][0] != versions:
            self._copies[layers] = versions, _pack(layers)
        if (base := self._copies[layers][1]) is None:
            return None
        downs, ups = zip(*map(_get_lora_factors, modules, layers), strict=True)
        down = torch.cat(downs)
        up = torch.block_diag(*ups)
        if not len(down):
            return base

        def matmul(states: Tensor) -> Tensor:
            outputs = base(states)
            outputs.view(-1, up.shape[1]).addmm_(F.linear(states, down).view(-1, len(down)), up)
            return outputs

        return matmul


def _get_weight(layer: Any) -> Tensor:
    return layer.weight.t() if type(layer).__name__ == "Conv1D" else layer.weight


def _pack(layers: Sequence[Any]) -> Matmul | None:
    """Return a matmul with a copy of the concatenated weights, or None if they are small or do not fit float16."""
    weights = [_get_weight(layer) for layer in layers]
    biases = [layer.bias for layer in layers if layer.bias is not None]
    if sum(map(torch.numel, weights)) < MIN_ELEMENTS:
        return None
    bias = torch.cat(biases) if biases else None
    if is_weight_only_int8(layers[0]):
        return _pack_int8(layers, bias)
    for part in (part for weight in weights for part in weight.split(4096)):
        if not (part.half().float() - part).norm() <= MAX_ERROR * part.norm():
            return None
    weight = torch.cat(weights) if len(weights) > 1 else weights[0].contiguous()
    packed = _OPS.linear_prepack_fp16(weight, bias)
    return lambda states: _OPS.linear_dynamic_fp16(states, packed)


def _pack_int8(layers: Sequence[Any], bias: Tensor | None) -> Matmul:
    """Copy the codes and scale the outputs, because the dequantised weights would not fit float16."""
    packed = _OPS.linear_prepack_fp16(torch.cat([layer.state.CB for layer in layers]).float(), None)
    scales = torch.cat([layer.state.SCB for layer in layers]) / 127

    def matmul(states: Tensor) -> Tensor:
        outputs = _OPS.linear_dynamic_fp16(states, packed).mul_(scales)
        return outputs if bias is None else outputs.add_(bias)

    return matmul


def _get_lora_factors(module: Any, layer: Any) -> tuple[Tensor, Tensor]:
    """Return the factors [rank, inputs] and [rank, outputs] of a layer's active adapters. The rank may be 0."""
    weight = _get_weight(layer)
    downs = [weight.new_empty(0, weight.shape[1])]
    ups = [weight.new_empty(0, weight.shape[0])]
    if module is not layer and not module.disable_adapters:
        for name in filter(module.lora_A.__contains__, module.active_adapters):
            downs.append(module.lora_A[name].weight)
            ups.append(module.lora_B[name].weight.t() * module.scaling[name])
    return torch.cat(downs), torch.cat(ups)


@functools.cache
def is_available() -> bool:
    """Return whether this build of torch has the kernel, and whether it keeps the inputs in float32."""
    states = torch.full((2, 8), 1 + 2.0**-20, device="cpu")
    weight = torch.eye(8, device="cpu")
    try:
        with warnings.catch_warnings(action="error"):
            return torch.equal(_OPS.linear_dynamic_fp16(states, _OPS.linear_prepack_fp16(weight, None)), states)
    except (AttributeError, RuntimeError, Warning):
        return False

"""A quantised linear layer whose codes and scales are ordinary parameters, so that FSDP can shard them.

bitsandbytes keeps the scales in attributes of its own parameter classes, which FSDP replaces. The quantisation and the
matmuls are still those of an unsharded run.
"""

from __future__ import annotations

import copy
from collections.abc import Callable
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from fairlead.config import QuantizeSection
from fairlead.models.loading.quantize import (
    CLASSES,
    Int8Linear,
    choose_compute_dtype,
    dequantise_int8,
    is_weight_only_int8,
)


class QuantisedLinear(nn.Module):
    """Quantises a layer on ``device``, or takes over the codes of a bitsandbytes layer. ``dtype`` is the model's."""

    def __init__(self, layer: Any, section: QuantizeSection, device: torch.device, dtype: torch.dtype) -> None:
        super().__init__()
        self.compute_dtype = choose_compute_dtype(section, device, dtype)
        self.bits = section.bits
        self.source_cls: type = getattr(layer, "source_cls", type(layer))
        """The class that the layer has in its checkpoint. transformers gives its quantised layers this attribute."""
        self._state: Any = None
        if section.bits == 8:
            codes, scales = _read_8bit(layer, device, dtype)
            self.out_features, self.in_features = codes.shape
        else:
            codes, self._state = _read_4bit(layer, section, device, dtype)
            self.out_features, self.in_features = self._state.shape
            scales = self._state.absmax
            self._state.absmax = None

        self.weight = nn.Parameter(codes, requires_grad=False)
        self.scales = nn.Parameter(scales, requires_grad=False)
        self.bias = None if layer.bias is None else nn.Parameter(layer.bias.to(device, dtype), requires_grad=False)

    def forward(self, states: Tensor) -> Tensor:
        if self._state is None:
            output = Int8Linear.apply(states, self.weight, self.scales)
            return output if self.bias is None else output + self.bias.to(output.dtype)

        from bitsandbytes.autograd._functions import matmul_4bit

        state = self.build_state()
        bias = None if self.bias is None else self.bias.to(self.compute_dtype)
        product: Any = matmul_4bit(states.to(self.compute_dtype), self.weight.t(), bias=bias, quant_state=state)
        return product.to(states.dtype)

    def build_state(self) -> Any:
        """Return bitsandbytes' description of the 4-bit codes, with the scales that the layer has at present."""
        state = copy.copy(self._state)
        state.absmax = self.scales
        return state


def find_dequantiser(layer: Any, dtype: torch.dtype) -> Callable[..., Tensor] | None:
    """Return a function that gives the weight [O, I] of a quantised layer, or None for any other module.

    The function writes the weight to its argument ``out``, if it gets one.
    """
    if isinstance(layer, QuantisedLinear):
        if layer.bits == 8:
            return partial(dequantise_int8, layer.weight, layer.scales, dtype)
        return partial(_dequantise_4bit, layer.weight, layer.build_state(), dtype)
    if type(layer).__name__ == "Linear4bit" and not hasattr(layer, "base_layer"):  # peft's wrapper has that name too.
        return partial(_dequantise_4bit, layer.weight.data, layer.weight.quant_state, dtype)
    if is_weight_only_int8(layer):
        return partial(dequantise_int8, layer.state.CB, layer.state.SCB, dtype)
    return None


def _dequantise_4bit(codes: Tensor, state: Any, dtype: torch.dtype, out: Tensor | None = None) -> Tensor:
    from bitsandbytes.functional import dequantize_4bit

    state = copy.copy(state)
    state.dtype = dtype
    if out is None or out.is_cuda:  # Only the CUDA kernel of bitsandbytes can write to a given tensor.
        return dequantize_4bit(codes.view(-1, 1), state, out=out)
    return out.copy_(dequantize_4bit(codes.view(-1, 1), state))


def _read_4bit(layer: Any, section: QuantizeSection, device: torch.device, dtype: torch.dtype) -> tuple[Tensor, Any]:
    from bitsandbytes.functional import quantize_4bit

    if type(layer).__name__ in CLASSES:
        state = copy.deepcopy(layer.weight.quant_state)
        state.to(device)
        return layer.weight.data.to(device), state
    weight = _read_matrix(layer, device, dtype)
    return quantize_4bit(weight, compress_statistics=section.double_quant, quant_type=section.type)


def _read_8bit(layer: Any, device: torch.device, dtype: torch.dtype) -> tuple[Tensor, Tensor]:
    from bitsandbytes.functional import int8_vectorwise_quant

    if type(layer).__name__ in CLASSES:
        return layer.state.CB.to(device), layer.state.SCB.to(device)
    codes, scales, _ = int8_vectorwise_quant(_read_matrix(layer, device, dtype).half())
    return codes, scales


def _read_matrix(layer: Any, device: torch.device, dtype: torch.dtype) -> Tensor:
    weight = layer.weight.detach().to(device).to(dtype)
    return weight if isinstance(layer, nn.Linear) else weight.T.contiguous()  # GPT-2 stores it transposed.

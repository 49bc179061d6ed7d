"""The matmuls of decoding in float32 on a CPU, where few rows make them bound by reading the weights.

Most checkpoints are published in 16 bits, so their float32 weights fit float16 until they are trained. So do the codes
of 8-bit weights. FBGEMM reads such copies, and widens them inside the matmul. Other weights are merged with their
adapters into a layout that suits few rows. The weights of a large network are read in place.
"""

from __future__ import annotations

import functools
import warnings
from collections.abc import Sequence
from functools import partial
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional as F

from fairlead.models.fast.frozen_product import JoinedWeights, get_weight_shape
from fairlead.models.fast.projections import get_base, is_quantised
from fairlead.models.loading.quantize import is_weight_only_int8
from fairlead.ops import onednn
from fairlead.rollout.sampling import linears
from fairlead.rollout.sampling.linears import Matmul
from fairlead.rollout.sampling.tiled_4bit import build_tiled_matmul, can_tile

MAX_BYTES = 1 << 31
"""The weights of a network are copied only if they take at most this much in float32."""
MIN_HALF_ELEMENTS = 1 << 18
"""A smaller weight stays in the processor's cache, so a float16 copy gains nothing."""
MAX_HALF_ERROR = 2.0**-24
"""The relative error that a copy may have, which is the rounding error of float32. Only subnormal numbers cause it."""
LARGE = 1 << 23
LARGE_FOR_FEW = 1 << 19
FEW_ROWS = 16
"""oneDNN's layout beats a transposed weight from `LARGE` elements on, or `LARGE_FOR_FEW` with up to `FEW_ROWS` rows."""
LARGE_IN_PLACE = 1 << 22
MAX_BLAS_ROWS = 4
"""Without a copy, oneDNN beats MKL on Intel CPUs from this many elements on, if there are more than this many rows."""

_OPS: Any = torch.ops.quantized


def can_copy(network: Any) -> bool:
    return torch.float32.itemsize * sum(parameter.numel() for parameter in network.parameters()) <= MAX_BYTES


class CpuMatmuls:
    """Keeps the float16 copies of one loaded model from round to round, because packing them takes seconds."""

    def __init__(self) -> None:
        self._copies: dict[tuple[Any, ...], tuple[list[tuple[int, int]], Matmul | None]] = {}

    def build(self, members: Sequence[Any], num_rows: int, *, may_copy: bool, is_lasting: bool = False) -> Matmul:
        """Return the matmul of a group of linear layers, for a batch that starts with ``num_rows`` rows."""
        bases = tuple(map(get_base, members))
        has_dora = linears.uses_dora(members)  # DoRA also scales the frozen weight.
        is_frozen = not any(parameter.requires_grad for base in bases for parameter in base.parameters())
        # Packing takes seconds. Many rounds repay that, and so does a lasting session with few rows.
        suits_half = (is_frozen or (is_lasting and num_rows <= FEW_ROWS)) and has_half_kernel()
        product = self._get_half_copy(bases) if may_copy and suits_half and not has_dora else None
        if product is None and may_copy and not any(map(is_quantised, bases)):
            has_adapters = any(map(linears.list_adapters, members))
            read = partial(linears.merge_weights, members) if has_adapters else JoinedWeights(bases).read
            weight = read(torch.float32).detach()
            return _build_packed(weight, linears.join_biases(members, torch.float32), num_rows)
        if has_dora:
            return linears.concatenate(members)

        product = product or linears.concatenate([_build_in_place(base) for base in bases])
        down, up = linears.join_factors(members, torch.float32)
        if not len(down):
            return product
        up = up.t().contiguous()
        return lambda rows: product(rows).addmm_(F.linear(rows, down), up)

    def _get_half_copy(self, bases: tuple[Any, ...]) -> Matmul | None:
        parameters = [parameter for base in bases for parameter in base.parameters()]
        versions = [(parameter.data_ptr(), parameter._version) for parameter in parameters]
        if bases not in self._copies or self._copies[bases][0] != versions:
            self._copies[bases] = versions, _pack_as_half(bases)
        return self._copies[bases][1]


def _pack_as_half(bases: Sequence[Any]) -> Matmul | None:
    """Return a matmul with a copy of the concatenated weights, or None if they are small or do not fit float16."""
    if sum(torch.Size(get_weight_shape(base)).numel() for base in bases) < MIN_HALF_ELEMENTS:
        return None
    bias = linears.join_biases(bases, torch.float32)
    if is_weight_only_int8(bases[0]):
        return _pack_int8(bases, bias)
    if is_quantised(bases[0]):
        return None

    weight = JoinedWeights(bases).read(torch.float32).contiguous()
    if not all((part.half().float() - part).norm() <= MAX_HALF_ERROR * part.norm() for part in weight.split(4096)):
        return None
    packed = _OPS.linear_prepack_fp16(weight, bias)
    return lambda rows: _OPS.linear_dynamic_fp16(rows, packed)


def _pack_int8(bases: Sequence[Any], bias: Tensor | None) -> Matmul:
    """Copy the codes and scale the outputs, because the dequantised weights would not fit float16."""
    packed = _OPS.linear_prepack_fp16(torch.cat([base.state.CB for base in bases]).float(), None)
    scales = torch.cat([base.state.SCB for base in bases]) / 127

    def matmul(rows: Tensor) -> Tensor:
        outputs = _OPS.linear_dynamic_fp16(rows, packed).mul_(scales)
        return outputs if bias is None else outputs.add_(bias)

    return matmul


def _build_packed(weight: Tensor, bias: Tensor | None, num_rows: int) -> Matmul:
    has_few_rows = num_rows <= FEW_ROWS
    if onednn.is_preferred(weight):
        return partial(
            onednn.linear, weight=weight.contiguous() if has_few_rows else onednn.prepack_weight(weight), bias=bias
        )
    if weight.numel() >= (LARGE_FOR_FEW if has_few_rows else LARGE) and onednn.is_available():
        return partial(onednn.linear, weight=onednn.prepack_weight(weight), bias=bias)
    return partial(F.linear, weight=weight.t().contiguous().t(), bias=bias)


def _build_in_place(base: Any) -> Matmul:
    if is_quantised(base):
        return build_tiled_matmul(base) if can_tile(base, torch.float32) else base

    weight = JoinedWeights([base]).read(torch.float32)
    with_onednn, with_blas = (partial(linear, weight=weight, bias=base.bias) for linear in (onednn.linear, F.linear))
    if onednn.is_preferred(weight):
        return with_onednn
    if not (weight.is_contiguous() and weight.numel() >= LARGE_IN_PLACE and onednn.is_available()):
        return with_blas
    return lambda rows: (with_onednn if len(rows) > MAX_BLAS_ROWS else with_blas)(rows)


@functools.cache
def has_half_kernel() -> bool:
    """Return whether this build of torch has FBGEMM's kernel, and whether it keeps the inputs in float32."""
    states = torch.full((2, 8), 1 + 2.0**-20, device="cpu")
    weight = torch.eye(8, device="cpu")
    try:
        with warnings.catch_warnings(action="error"):
            return torch.equal(_OPS.linear_dynamic_fp16(states, _OPS.linear_prepack_fp16(weight, None)), states)
    except (AttributeError, RuntimeError, Warning):
        return False

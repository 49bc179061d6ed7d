"""fp32 matmuls with oneDNN, which torch ships for CPUs in addition to its BLAS. They do not support gradients."""

from __future__ import annotations

import contextlib
import functools
import platform
from pathlib import Path
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional as F

MIN_WEIGHT_ELEMENTS = 1 << 18
"""For a weight with fewer elements, the overhead of the call outweighs the gain."""
FEW_ROWS = 64
"""Up to this many input rows, the operands are swapped so that oneDNN repacks the inputs instead of the weight."""
ROW_STEP = 32
SIZES_PER_DOUBLING = 8

_OPS: Any = torch.ops.mkldnn


def is_preferred(weight: Tensor) -> bool:
    """Return whether `linear` should be used for this weight."""
    is_suitable = weight.is_cpu and weight.dtype == torch.float32 and weight.numel() >= MIN_WEIGHT_ELEMENTS
    return is_suitable and is_faster() and is_available()


def suits_layout(weight: Tensor) -> bool:
    """Return whether oneDNN is faster than torch's BLAS for this layout. A transposed weight needs AVX-512."""
    return weight.is_contiguous() or torch.backends.cpu.get_cpu_capability() == "AVX512"


def pad_rows(states: Tensor) -> Tensor:
    """Return the rows [N, features] of ``states``, followed by zeros up to the next of a few sizes.

    oneDNN compiles and keeps a kernel for every shape, and nearly every batch has a new number of tokens. Without
    padding, those kernels would take gigabytes within a hundred steps.
    """
    rows = states.reshape(-1, states.shape[-1])
    step = max(ROW_STEP, (1 << len(rows).bit_length()) // (2 * SIZES_PER_DOUBLING))
    num_missing = -len(rows) % step
    return F.pad(rows, (0, 0, 0, num_missing)) if num_missing else rows.contiguous()


def multiply(states: Tensor, weight: Tensor, bias: Tensor | None = None) -> Tensor:
    """Return ``states @ weight.T + bias`` from one call of oneDNN."""
    return _OPS._linear_pointwise(states, weight, bias, "none", [], "")


def linear(states: Tensor, weight: Tensor, bias: Tensor | None = None) -> Tensor:
    """Return ``states @ weight.T + bias``. ``weight`` [outputs, inputs] may be in the layout of `prepack_weight`."""
    if weight.is_mkldnn or states.shape[:-1].numel() > FEW_ROWS:
        return multiply(states, weight, bias)
    rows = states.reshape(-1, states.shape[-1])
    transposed = multiply(weight, rows.contiguous())
    out = transposed.t().contiguous().view(*states.shape[:-1], -1)
    return out if bias is None else out.add_(bias)


def matmul(left: Tensor, right: Tensor) -> Tensor:
    """Return ``left @ right``, without copying ``right``. This is the backward pass of `linear`."""
    if not suits_layout(right.t()):
        return left @ right
    return multiply(pad_rows(left), right.t())[: len(left)]


def prepack_weight(weight: Tensor) -> Tensor:
    """Return a copy of ``weight`` in oneDNN's internal layout, which suits any number of rows.

    The layout of the faster 1x1 convolution depends on the number of rows, so it would be rebuilt at every token
    once a response has finished.
    """
    return _OPS._reorder_linear_weight(weight.contiguous(), None)


@functools.cache
def is_available() -> bool:
    """Test whether this build of torch has the private oneDNN operators."""
    try:
        return bool((linear(torch.ones(1, 4), prepack_weight(torch.ones(4, 4))) == 4.0).all())
    except (AttributeError, RuntimeError):
        return False


@functools.cache
def is_faster() -> bool:
    """Return whether this is an AMD processor, on which MKL, torch's BLAS on x86, is slow for thin matrices."""
    return "AMD" in cpu_name()


def cpu_name() -> str:
    with contextlib.suppress(OSError):
        for line in Path("/proc/cpuinfo").read_text("utf-8").splitlines():
            if line.startswith("model name"):
                return line.partition(":")[2].strip()
    return platform.processor() or platform.machine()

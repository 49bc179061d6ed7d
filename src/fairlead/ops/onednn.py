"""Products in fp32 by oneDNN, which torch has for CPUs beside its BLAS. Without gradients."""

from __future__ import annotations

import functools
from typing import Any

import torch
from torch import Tensor

from fairlead.ops import numerics

SMALLEST = 1 << 18
"""Numbers of a weight below which the call costs more than it saves."""
FEW_ROWS = 64
"""Up to so many rows of states, they are the factor that oneDNN rearranges, and the weight is read as it lies."""

_OPS: Any = torch.ops.mkldnn


def is_preferred(weight: Tensor) -> bool:
    """Whether `linear` is to multiply by this weight."""
    fits = weight.is_cpu and weight.dtype == torch.float32 and weight.numel() >= SMALLEST
    return fits and numerics.current().onednn and is_available()


def linear(states: Tensor, weight: Tensor, bias: Tensor | None = None) -> Tensor:
    """states [..., inputs] @ weight.T + bias; ``weight`` [outputs, inputs] may be `reordered`."""
    if weight.is_mkldnn or states.shape[:-1].numel() > FEW_ROWS:
        return _OPS._linear_pointwise(states, weight, bias, "none", [], "")
    rows = states.reshape(-1, states.shape[-1])
    turned: Tensor = _OPS._linear_pointwise(weight, rows.contiguous(), None, "none", [], "")
    out = turned.t().contiguous().view(*states.shape[:-1], -1)
    return out if bias is None else out.add_(bias)


def reordered(weight: Tensor) -> Tensor:
    """A copy in oneDNN's own layout, the same for any number of rows. That of its faster 1x1 convolution is not, and
    would be made anew at every token once a response has ended."""
    return _OPS._reorder_linear_weight(weight.contiguous(), None)


@functools.cache
def is_available() -> bool:
    """Whether this build of torch has the operations, which are not public, found by trying."""
    try:
        return bool((linear(torch.ones(1, 4), reordered(torch.ones(4, 4))) == 4.0).all())
    except (AttributeError, RuntimeError):
        return False

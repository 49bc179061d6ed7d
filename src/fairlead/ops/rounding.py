"""Stochastic rounding from fp32 to 16 bits. Rounding to the nearest value would lose every small update."""

from __future__ import annotations

import torch
from torch import Tensor

DROPPED_BITS = {torch.bfloat16: 16, torch.float16: 13}
"""The number of mantissa bits that are dropped from fp32."""
GOLDEN_SECTION = 0.382
"""The multiples of this number are spread evenly modulo 1, however few of them are taken."""


def stochastic_round(
    values: Tensor, dtype: torch.dtype = torch.bfloat16, generator: torch.Generator | None = None
) -> Tensor:
    """Round fp32 ``values`` up or down to ``dtype``, without bias, by adding noise to the bits that are dropped."""
    unit = 1 << DROPPED_BITS[dtype]
    bits = values.contiguous().view(torch.int32)
    noise = torch.randint(unit, bits.shape, generator=generator, dtype=torch.int32, device=bits.device)
    return ((bits + noise) & -unit).view(torch.float32).to(dtype)


def add_small_update(rounded: Tensor, update: Tensor) -> Tensor:
    """Add an update to 16-bit values [..., N] whose exact values are unknown, and keep its effect on average.

    Each column rounds up from a threshold of its own, and the thresholds are spread evenly. Unlike `stochastic_round`,
    this needs no random numbers, so a CUDA graph can replay it. An update of zero changes nothing.
    """
    unit = 1 << DROPPED_BITS[rounded.dtype]
    bits = (rounded.float() + update).view(torch.int32)
    stride = round(unit * GOLDEN_SECTION) | 1
    thresholds = torch.arange(bits.shape[-1], dtype=torch.int32, device=bits.device) * stride % unit
    return ((bits + thresholds) & -unit).view(torch.float32).to(rounded.dtype)

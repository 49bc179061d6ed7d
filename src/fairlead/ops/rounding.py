"""Stochastic rounding from fp32 to 16 bits. Rounding to the nearest value would lose every small update."""

from __future__ import annotations

import torch
from torch import Tensor

DROPPED_BITS = {torch.bfloat16: 16, torch.float16: 13}
"""The number of mantissa bits that are dropped from fp32."""


def stochastic_round(
    values: Tensor, dtype: torch.dtype = torch.bfloat16, generator: torch.Generator | None = None
) -> Tensor:
    """Round fp32 ``values`` up or down to ``dtype``, without bias, by adding noise to the bits that are dropped."""
    unit = 1 << DROPPED_BITS[dtype]
    bits = values.contiguous().view(torch.int32)
    noise = torch.randint(unit, bits.shape, generator=generator, dtype=torch.int32, device=bits.device)
    return ((bits + noise) & -unit).view(torch.float32).to(dtype)

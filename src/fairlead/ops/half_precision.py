"""Half-precision matmuls that make use of their fp32 accumulator before it is rounded."""

from __future__ import annotations

import functools

import torch
from torch import Tensor


def at_least_fp32(dtype: torch.dtype) -> torch.dtype:
    """Return the wider of ``dtype`` and fp32."""
    return torch.promote_types(dtype, torch.float32)


def matmul_fp32(one: Tensor, other: Tensor) -> Tensor:
    """Return ``one @ other`` in at least fp32."""
    out_dtype = at_least_fp32(one.dtype)
    if one.dtype != out_dtype and supports_fp32_output(one.device.type, one.dtype):
        return torch.mm(one, other, out_dtype=out_dtype)
    return torch.mm(one, other).to(out_dtype)


def add_matmul(total: Tensor, one: Tensor, other: Tensor) -> None:
    """Add ``one @ other`` to ``total`` in place."""
    if one.dtype != total.dtype and supports_fp32_output(one.device.type, one.dtype):
        _accumulate_in_fp32(total, one, other)
    else:
        total.addmm_(one.to(total.dtype), other.to(total.dtype))


def add_to_product(update: Tensor | None, rows: Tensor, weight: Tensor, bias: Tensor | None = None) -> Tensor:
    """Return ``update + rows @ weight.T + bias``, such that an update below the rounding step of the product counts.

    The bias is added last, because it would swallow the update. That also happens without an update, so that an update
    of zero changes no bit.

    The update is negated in place, and again by the matmul. With ``beta=1``, cuBLAS on Hopper would round the product
    first, and add it in memory.
    """
    product = torch.mm(rows, weight.t()) if update is None else torch.addmm(update.neg_(), rows, weight.t(), beta=-1)
    return product if bias is None else product + bias.to(product.dtype)


def add_factors_to_product(reduced: Tensor, up: Tensor, rows: Tensor, weight: Tensor) -> Tensor:
    """Return `add_to_product` for the update ``reduced @ up.T``, in two kernels and without a gradient."""
    negated = rows.new_empty(len(rows), len(weight)).addmm_(reduced, up.t(), beta=0, alpha=-1)
    return negated.addmm_(rows, weight.t(), beta=-1)


def _accumulate_in_fp32(total: Tensor, left: Tensor, right: Tensor) -> None:
    batch = total[None]  # torch.addmm does not accept a wider accumulator in torch 2.8, but baddbmm does.
    torch.baddbmm(batch, left[None], right[None], out_dtype=total.dtype, out=batch)


@functools.cache
def supports_fp32_output(device: str, dtype: torch.dtype = torch.bfloat16) -> bool:
    """Test whether a device type can return and accumulate matmuls of ``dtype`` in fp32. A T4 can for float16 only."""
    half, total = (torch.ones(1, 1, dtype=each, device=device) for each in (dtype, torch.float32))
    try:
        _accumulate_in_fp32(total, half, half)
        return float(total + torch.mm(half, half, out_dtype=torch.float32)) == 3.0
    except (RuntimeError, TypeError):
        return False

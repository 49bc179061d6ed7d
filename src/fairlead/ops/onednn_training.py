"""A differentiable linear layer that multiplies with oneDNN, for processors on which that is twice as fast as MKL.

It also implements the matmul precision `medium` on them. torch rounds to bfloat16 only on processors with AMX.
"""

from __future__ import annotations

import functools
import time
from typing import Any, cast

import torch
from torch import Tensor
from torch.nn import functional as F

from fairlead.ops import onednn
from fairlead.ops.matmul_precision import get_matmul_precision

MIN_ROWS = onednn.ROW_STEP
"""A smaller input would be mostly padding."""
TIMED_ROWS = 256
MIN_SPEEDUP = 1.25
"""An online run in bfloat16 needs a further pass over its responses, which would use up a smaller gain."""


@functools.cache
def is_faster() -> bool:
    """MKL does not use AVX-512 on AMD processors. Without those instructions, both libraries are equally fast."""
    return onednn.is_faster() and torch.backends.cpu.get_cpu_capability() == "AVX512" and onednn.is_available()


def has_bfloat16() -> bool:
    """Without these instructions, bfloat16 is several times slower than float32."""
    return getattr(torch.cpu, "_is_avx512_bf16_supported", lambda: False)()


@functools.cache
def is_bfloat16_faster(width: int) -> bool:
    """Time a layer of this width in both precisions. Converting the weight and the rows counts too."""
    if not (is_faster() and has_bfloat16()):
        return False
    rows, weight = torch.ones(TIMED_ROWS, width, device="cpu"), torch.ones(2 * width, width, device="cpu")

    def measure(*, is_rounded: bool) -> float:
        began = time.perf_counter()
        _multiply(rows, weight, is_rounded=is_rounded)
        return time.perf_counter() - began

    # The first call compiles a kernel, and others may be interrupted.
    exact, rounded = (min(measure(is_rounded=each) for _ in range(5)) for each in (False, True))
    return exact >= MIN_SPEEDUP * rounded


def is_preferred(weight: Tensor) -> bool:
    return onednn.is_preferred(weight) and is_faster()


def suits(states: Tensor, weight: Tensor) -> bool:
    """Return whether `linear` computes this call faster than torch."""
    is_float32 = states.dtype == torch.float32 and not torch.is_autocast_enabled("cpu")
    return is_float32 and states.shape[:-1].numel() >= MIN_ROWS and is_preferred(weight)


def linear(states: Tensor, weight: Tensor, bias: Tensor | None) -> Tensor:
    """Return ``states @ weight.T + bias``. ``weight`` [outputs, inputs] may be a transposed view."""
    is_rounded = get_matmul_precision() == "medium" and has_bfloat16()
    return cast(Any, _Linear).apply(states, weight, bias, is_rounded)


class _Linear(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, states: Tensor, weight: Tensor, bias: Tensor | None, is_rounded: bool) -> Tensor:
        ctx.save_for_backward(states if ctx.needs_input_grad[1] else None, weight)
        ctx.is_rounded = is_rounded
        return _unpad(_multiply(onednn.pad_rows(states), weight, bias, is_rounded=is_rounded), states)

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> tuple[Tensor | None, ...]:
        states, weight = ctx.saved_tensors
        needs_states, needs_weight, needs_bias, _ = ctx.needs_input_grad
        (gradient,) = gradients
        rows = onednn.pad_rows(gradient)
        return (
            _unpad(_multiply(rows, weight.t(), is_rounded=ctx.is_rounded), gradient) if needs_states else None,
            _compute_weight_gradient(rows, onednn.pad_rows(states), weight) if needs_weight else None,
            rows.sum(0) if needs_bias else None,
            None,
        )


def _multiply(rows: Tensor, weight: Tensor, bias: Tensor | None = None, *, is_rounded: bool) -> Tensor:
    if not is_rounded:
        return onednn.multiply(rows, weight, bias)
    # A copy of the weight would take half as much memory again. LoRA's update is added later, in float32.
    output = F.linear(rows.bfloat16(), weight.bfloat16()).float()
    return output if bias is None else output.add_(bias)


def _compute_weight_gradient(gradient: Tensor, states: Tensor, weight: Tensor) -> Tensor:
    """Return it in the weight's own layout, which saves autograd a copy."""
    if weight.is_contiguous():
        return onednn.multiply(gradient.t().contiguous(), states.t())
    return onednn.multiply(states.t().contiguous(), gradient.t()).t()


def _unpad(rows: Tensor, original: Tensor) -> Tensor:
    """A slice would be a view, which the model could not change in place."""
    return rows.resize_(*original.shape[:-1], rows.shape[-1])

"""A differentiable linear layer that multiplies with oneDNN, for processors on which that is twice as fast as MKL."""

from __future__ import annotations

import functools
from typing import Any, cast

import torch
from torch import Tensor

from fairlead.ops import onednn

MIN_ROWS = onednn.ROW_STEP
"""A smaller input would be mostly padding."""


@functools.cache
def is_faster() -> bool:
    """MKL does not use AVX-512 on AMD processors. Without those instructions, both libraries are equally fast."""
    return onednn.is_faster() and torch.backends.cpu.get_cpu_capability() == "AVX512" and onednn.is_available()


def is_preferred(weight: Tensor) -> bool:
    return onednn.is_preferred(weight) and is_faster()


def suits(states: Tensor, weight: Tensor) -> bool:
    """Return whether `linear` computes this call as torch would, and faster."""
    is_float32 = states.dtype == torch.float32 and not torch.is_autocast_enabled("cpu")
    is_exact = is_float32 and torch.get_float32_matmul_precision() == "highest"
    return is_exact and states.shape[:-1].numel() >= MIN_ROWS and is_preferred(weight)


def linear(states: Tensor, weight: Tensor, bias: Tensor | None) -> Tensor:
    """Return ``states @ weight.T + bias``. ``weight`` [outputs, inputs] may be a transposed view."""
    return cast(Any, _Linear).apply(states, weight, bias)


class _Linear(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, states: Tensor, weight: Tensor, bias: Tensor | None) -> Tensor:
        ctx.save_for_backward(states if ctx.needs_input_grad[1] else None, weight)
        return _unpad(onednn.multiply(onednn.pad_rows(states), weight, bias), states)

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> tuple[Tensor | None, ...]:
        states, weight = ctx.saved_tensors
        needs_states, needs_weight, needs_bias = ctx.needs_input_grad
        (gradient,) = gradients
        rows = onednn.pad_rows(gradient)
        return (
            _unpad(onednn.multiply(rows, weight.t()), gradient) if needs_states else None,
            _compute_weight_gradient(rows, onednn.pad_rows(states), weight) if needs_weight else None,
            rows.sum(0) if needs_bias else None,
        )


def _compute_weight_gradient(gradient: Tensor, states: Tensor, weight: Tensor) -> Tensor:
    """Return it in the weight's own layout, which saves autograd a copy."""
    if weight.is_contiguous():
        return onednn.multiply(gradient.t().contiguous(), states.t())
    return onednn.multiply(states.t().contiguous(), gradient.t()).t()


def _unpad(rows: Tensor, original: Tensor) -> Tensor:
    """A slice would be a view, which the model could not change in place."""
    return rows.resize_(*original.shape[:-1], rows.shape[-1])

"""Optimizers that torch lacks or implements differently: Lion, Muon, and AdamW with bfloat16 states."""

# pyright: reportPrivateImportUsage=false

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, cast

import torch
from torch import Tensor, nn

from fairlead.ops.rounding import stochastic_round
from fairlead.training.sharded_tensors import get_local_shard
from fairlead.utils import devices

BUCKET_ELEMENTS = 1 << 26
"""Elements per bucket for updates and all-reduces. A bucket needs a temporary copy, but many small kernels or
messages would spend their time on launch overhead.
"""
MOMENTUM = 0.95
"""The momentum of Muon."""


class Lion(torch.optim.Optimizer):
    """Lion, which steps by the sign of an interpolated momentum (Chen et al. 2023, algorithm 2).

    c = b1 m + (1 - b1) g;  p <- p - lr (sign(c) + decay p);  m <- b2 m + (1 - b2) g
    """

    def __init__(self, groups: list[dict[str, Any]], *, lr: float, betas: tuple[float, float]) -> None:
        super().__init__(groups, {"lr": lr, "betas": betas, "weight_decay": 0.0})

    @torch.no_grad()
    def step(self, closure: Callable[[], float] | None = None) -> None:  # pyright: ignore[reportIncompatibleMethodOverride]
        for group in self.param_groups:
            rate = group["lr"]
            (beta1, beta2) = group["betas"]
            for bucket in split_into_buckets(p for p in group["params"] if p.grad is not None):
                for p in bucket:
                    if not self.state[p]:
                        self.state[p]["exp_avg"] = torch.zeros_like(p)
                weights = [get_local_shard(p) for p in bucket]
                momenta = [get_local_shard(self.state[p]["exp_avg"]) for p in bucket]
                gradients = [get_local_shard(cast(Tensor, p.grad)).to(p.dtype) for p in bucket]
                torch._foreach_mul_(weights, 1 - rate * group["weight_decay"])
                signs = torch._foreach_lerp(momenta, gradients, 1 - beta1)
                torch._foreach_sign_(signs)
                torch._foreach_add_(weights, signs, alpha=-rate)
                torch._foreach_lerp_(momenta, gradients, 1 - beta2)


def split_into_buckets(parameters: Iterable[nn.Parameter]) -> Iterator[list[nn.Parameter]]:
    """Split parameters into buckets of at most `BUCKET_ELEMENTS` elements. A larger parameter gets its own bucket."""
    bucket = list[nn.Parameter]()
    size = 0
    for parameter in parameters:
        if bucket and size + parameter.numel() > BUCKET_ELEMENTS:
            yield bucket
            bucket = []
            size = 0
        bucket.append(parameter)
        size += parameter.numel()
    if bucket:
        yield bucket


class Muon(torch.optim.AdamW):
    """Muon, which orthogonalises the momentum (Jordan et al. 2024), scaled to match AdamW (Liu et al. 2025, equation
    4).

    m <- b m + (1 - b) g;  p <- p - lr (0.2 sqrt(max(rows, columns)) orthogonal((1 - b) g + b m) + decay p),  b =
    0.95

    This applies to the hidden weight matrices. Embeddings and heads (passed as ``ends``) and parameters that are not
    matrices are updated by AdamW.
    """

    def __init__(
        self,
        groups: list[dict[str, Any]],
        *,
        ends: set[nn.Parameter],
        lr: float,
        betas: tuple[float, float],
        eps: float,
    ) -> None:
        super().__init__(groups, lr=lr, betas=betas, eps=eps, fused=True)
        self._ends = ends

    @torch.no_grad()
    def step(self, closure: Callable[[], float] | None = None) -> None:  # pyright: ignore[reportIncompatibleMethodOverride]
        for group in self.param_groups:
            rate = group["lr"]
            for p in group["params"]:
                if p.grad is None or p in self._ends or not uses_muon(p.shape):
                    continue
                gradient = p.grad  # AdamW skips parameters without a gradient.
                p.grad = None
                state = self.state[p]
                if not state:
                    state["exp_avg"] = torch.zeros_like(p)
                nesterov = gradient.lerp(state["exp_avg"].lerp_(gradient, 1 - MOMENTUM), MOMENTUM)
                p.mul_(1 - rate * group["weight_decay"])
                p.add_(orthogonalize(nesterov).to(p.dtype), alpha=-rate * 0.2 * math.sqrt(max(p.shape)))
        super().step()


def uses_muon(shape: Sequence[int]) -> bool:
    """Return whether Muon applies. Orthogonalising a single row or column would only normalise it."""
    return len(shape) == 2 and min(shape) > 1


def orthogonalize(matrix: Tensor) -> Tensor:
    """Return the matrix with its singular values moved close to 1, by five Newton-Schulz steps with Jordan's
    polynomial.

    This uses bfloat16 only on CUDA. torch's Muon always does, which is seven times slower on CPUs without bfloat16
    support.
    """
    dtype = (
        torch.bfloat16 if devices.has_cuda_kernels(matrix.device) else torch.promote_types(matrix.dtype, torch.float32)
    )
    is_tall = matrix.shape[0] > matrix.shape[1]
    x = (matrix.t() if is_tall else matrix).to(dtype)
    x = x / x.norm().clamp(min=1e-7)
    for _ in range(5):
        square = x @ x.t()
        x = torch.addmm(x, torch.addmm(square, square, square, beta=-4.7750, alpha=2.0315), x, beta=3.4445)
    return x.t() if is_tall else x


class AdamWBfloat16(torch.optim.Optimizer):
    """AdamW (Loshchilov and Hutter 2019) that computes in fp32 and stores its two moments in bfloat16.

    The moments are rounded stochastically, because rounding to the nearest value would lose any change below 1/256
    of them. The random numbers come from the device's default generator.
    """

    def __init__(self, groups: list[dict[str, Any]], *, lr: float, betas: tuple[float, float], eps: float) -> None:
        super().__init__(groups, {"lr": lr, "betas": betas, "eps": eps, "weight_decay": 0.0})

    @torch.no_grad()
    def step(self, closure: Callable[[], float] | None = None) -> None:  # pyright: ignore[reportIncompatibleMethodOverride]
        for group in self.param_groups:
            rate = group["lr"]
            (beta1, beta2) = group["betas"]
            for p in group["params"]:
                if p.grad is None:
                    continue
                state = self.state[p]
                gradient = p.grad.float()
                if not state:
                    state |= {key: torch.zeros_like(p, dtype=torch.bfloat16) for key in ("exp_avg", "exp_avg_sq")}
                    state["step"] = 0
                state["step"] += 1
                exp_avg = state["exp_avg"].float().lerp_(gradient, 1 - beta1)
                exp_avg_sq = state["exp_avg_sq"].float().mul_(beta2).addcmul_(gradient, gradient, value=1 - beta2)
                denominator = (exp_avg_sq / (1 - beta2 ** state["step"])).sqrt_().add_(group["eps"])
                p.mul_(1 - rate * group["weight_decay"])
                p.addcdiv_(exp_avg.to(p.dtype), denominator.to(p.dtype), value=-rate / (1 - beta1 ** state["step"]))
                state["exp_avg"].copy_(stochastic_round(exp_avg))
                state["exp_avg_sq"].copy_(stochastic_round(exp_avg_sq))

"""Packed attention as one operator, for compiled layers that cannot use the variable-length kernel.

The other backends depend on the layout of each batch, which would break the graph or compile it again. The compiler
does not look inside this operator. Its backward pass computes the attention again.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor

from fairlead.ops.compilation import resolve_handle
from fairlead.utils import devices

_OPTIONS = "Tensor handle, float dropout, float? scaling, int? window, float? softcap"
_LIBRARY = torch.library.Library("fairlead", "FRAGMENT")
_LIBRARY.define(f"attend(Tensor[] states, {_OPTIONS}) -> (Tensor, Tensor)")
_LIBRARY.define(f"attend_backward(Tensor gradient, Tensor seed, Tensor[] states, {_OPTIONS}) -> Tensor[]")


def attend(states: list[Tensor], handle: Tensor, *options: float | None) -> Tensor:
    """Return the attention [B, heads, T, D] of the queries, keys, values and, if there are any, sinks in ``states``.

    ``handle`` carries the function that computes it. ``options`` are the dropout, scaling, window and soft cap.
    """
    return torch.ops.fairlead.attend(states, handle, *options)[0].transpose(1, 2)


def _compute(states: list[Tensor], seed: Tensor, handle: Tensor, dropout: float, *options: float | None) -> Tensor:
    query, key, value, *sinks = states
    with _repeat_dropout(seed, query.device, dropout):
        output = resolve_handle(handle)(query, key, value, dropout, *options, sinks[0] if sinks else None)
    return output.transpose(1, 2).to(value.dtype).contiguous()


@contextmanager
def _repeat_dropout(seed: Tensor, device: torch.device, dropout: float) -> Iterator[None]:
    if not dropout:
        yield
        return
    with devices.fork_rng(device):
        devices.seed(device, int(seed))
        yield


def _forward(states: list[Tensor], handle: Tensor, dropout: float, *options: float | None) -> tuple[Tensor, Tensor]:
    seed = torch.randint(2**62, (1,)) if dropout else torch.zeros(1, dtype=torch.long)
    return _compute(states, seed, handle, dropout, *options), seed


def _backward(gradient: Tensor, seed: Tensor, states: list[Tensor], *options: Any) -> list[Tensor]:
    # torch calls an operator with autograd excluded from dispatch.
    excluded = torch._C._dispatch_tls_local_exclude_set()
    for key in (torch._C.DispatchKey.AutogradFunctionality, torch._C.DispatchKey.ADInplaceOrView):
        excluded = excluded.remove(key)

    with torch._C._ForceDispatchKeyGuard(torch._C._dispatch_tls_local_include_set(), excluded), torch.enable_grad():
        leaves = [each.detach().requires_grad_() for each in states]
        gradients = torch.autograd.grad(_compute(leaves, seed, *options), leaves, gradient)
    return [each.contiguous() for each in gradients]


def _describe_forward(states: list[Tensor], *_: Any) -> tuple[Tensor, Tensor]:
    num_rows, num_heads, length = states[0].shape[:3]
    output = states[2].new_empty(num_rows, length, num_heads, states[2].shape[3])
    return output, torch.empty(1, dtype=torch.long, device="cpu")


def _describe_backward(_gradient: Tensor, _seed: Tensor, states: list[Tensor], *_: Any) -> list[Tensor]:
    return [each.new_empty(each.shape) for each in states]


def _save_inputs(ctx: Any, inputs: tuple[Any, ...], output: tuple[Tensor, Tensor]) -> None:
    states, handle, *ctx.options = inputs
    ctx.save_for_backward(output[1], handle, *states)


def _differentiate(ctx: Any, gradient: Tensor, _: Tensor | None) -> tuple[Any, ...]:
    seed, handle, *states = ctx.saved_tensors
    gradients = torch.ops.fairlead.attend_backward(gradient, seed, states, handle, *ctx.options)
    return gradients, None, *[None] * len(ctx.options)


_LIBRARY.impl("attend", _forward, "CompositeExplicitAutograd")
_LIBRARY.impl("attend_backward", _backward, "CompositeExplicitAutograd")
torch.library.register_fake("fairlead::attend", _describe_forward, lib=_LIBRARY)
torch.library.register_fake("fairlead::attend_backward", _describe_backward, lib=_LIBRARY)
torch.library.register_autograd("fairlead::attend", _differentiate, setup_context=_save_inputs, lib=_LIBRARY)

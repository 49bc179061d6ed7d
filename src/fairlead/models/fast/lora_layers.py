"""A forward method for LoRA layers that rounds the sum of the base output and the update only once.

peft adds the update to an output that is already rounded to 16 bits, so any part below half a rounding step vanishes.
That is most of what the first steps of a run learn. Here the update is computed first, and the base matmul accumulates
onto it in float32.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from types import MethodType
from typing import Any

import torch
from torch import Tensor, nn

from fairlead.models.fast.fast_paths import FastPaths, probe_mode, require_close
from fairlead.models.fast.kernels import has_foreign_forward
from fairlead.models.loading.quantised_linear import QuantisedLinear, find_dequantiser
from fairlead.models.loading.quantize import is_weight_only_int8
from fairlead.models.precision import get_compute_dtype
from fairlead.ops.half_precision import add_to_product
from fairlead.ops.rounding import DROPPED_BITS, add_small_update

PATH = "single_rounding"
WRAPPERS = ("Linear", "Linear4bit", "Linear8bitLt")
MAX_FUSED_ROWS = 512
"""Up to this many rows, bitsandbytes may multiply by 4-bit codes directly, which is much faster than dequantising."""


def install(network: nn.Module, paths: FastPaths, autocast: torch.dtype | None) -> None:
    """Use the method in all plain LoRA layers, if it agrees with peft on the smallest of them."""
    layers: list[Any] = [module for module in network.modules() if _is_supported(module)]
    if not layers:
        return
    example = min(layers, key=lambda layer: layer.in_features * layer.out_features)
    if example.weight.is_meta or paths.check(PATH, partial(_compare_with_peft, example, autocast)):
        for layer in layers:
            layer.forward = MethodType(_forward, layer)


def uninstall(network: nn.Module) -> None:
    for module in network.modules():
        if is_installed(module):
            del module.forward


def is_installed(module: nn.Module) -> bool:
    return getattr(vars(module).get("forward"), "__func__", None) is _forward


def _is_supported(module: Any) -> bool:
    if not hasattr(module, "lora_A") or type(module).__name__ not in WRAPPERS or "forward" in vars(module):
        return False
    base = module.base_layer
    is_known = type(base) is nn.Linear or type(base).__name__ in ("Conv1D", "Linear4bit")
    is_wrapped = has_foreign_forward(base) or base._forward_hooks or base._forward_pre_hooks
    return (is_weight_only_int8(base) or (is_known and not is_wrapped)) and not module.lora_variant


def _forward(layer: Any, states: Tensor) -> Tensor:
    base = layer.base_layer
    is_4bit = type(base).__name__ == "Linear4bit" or (isinstance(base, QuantisedLinear) and base.bits == 4)
    rows = states.reshape(-1, states.shape[-1])
    rows = rows.to(base.compute_dtype) if is_4bit else rows
    dtype = get_compute_dtype(rows)
    if layer.merged or not {dtype, states.dtype} & DROPPED_BITS.keys():
        return type(layer).forward(layer, states)

    rows = rows.to(dtype)
    update = _compute_update(layer, rows)
    if is_4bit and dtype in DROPPED_BITS and len(rows) <= MAX_FUSED_ROWS and _is_decoding(states):
        output = base(rows) if update is None else add_small_update(base(rows), update)
    elif (read_weight := find_dequantiser(base, dtype)) is not None:
        output = _QuantisedProduct.apply(update, rows, read_weight)
        output = output if base.bias is None else output + base.bias.to(dtype)
    else:
        weight = base.weight.t() if type(base).__name__ == "Conv1D" else base.weight
        output = add_to_product(update, rows, weight, base.bias)

    output = output.view(*states.shape[:-1], -1)
    return output.to(states.dtype) if is_4bit else output  # As in bitsandbytes.


def _is_decoding(states: Tensor) -> bool:
    """A sampler passes one token per row, as [B, H] or [B, 1, H]."""
    return not torch.is_grad_enabled() and (states.ndim == 2 or states.shape[-2] == 1)


def _compute_update(layer: Any, rows: Tensor) -> Tensor | None:
    """Return the sum [N, O] of the active adapters' outputs, or None if there are none."""
    names = [] if layer.disable_adapters else [name for name in layer.active_adapters if name in layer.lora_A]
    total = None
    for name in names:
        down = layer.lora_A[name]
        inputs = layer.lora_dropout[name](layer._cast_input_dtype(rows, down.weight.dtype))
        update = layer.lora_B[name](down(inputs) * layer.scaling[name])
        total = update if total is None else total + update
    return None if total is None else total.to(rows.dtype)


class _QuantisedProduct(torch.autograd.Function):
    """Computes ``update + rows @ weight.T``. The backward pass dequantises the weight again instead of keeping it."""

    @staticmethod
    def forward(ctx: Any, update: Tensor | None, rows: Tensor, read_weight: Callable[[], Tensor]) -> Tensor:
        ctx.read_weight = read_weight
        return add_to_product(update, rows, read_weight())

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> tuple[Tensor | None, ...]:
        (gradient,) = gradients
        needs_update, needs_rows, _ = ctx.needs_input_grad
        return gradient if needs_update else None, gradient @ ctx.read_weight() if needs_rows else None, None


def _compare_with_peft(layer: Any, autocast: torch.dtype | None) -> None:
    """Compare outputs and gradients with random adapters that are large enough for rounding to hide no fault."""
    weight = layer.weight
    sample = partial(torch.randn, generator=torch.Generator().manual_seed(0))
    adapters = {
        name: (sample(parameter.shape) / parameter.shape[-1] ** 0.5).to(parameter).requires_grad_()
        for name, parameter in layer.named_parameters()
        if "lora_" in name
    }
    dtype = weight.dtype if weight.is_floating_point() else autocast or torch.float32
    states = sample(1, 4, layer.in_features).to(weight.device, dtype).requires_grad_()
    direction = sample(1, 4, layer.out_features).to(weight.device)

    def compute() -> list[Tensor]:
        call = partial(torch.func.functional_call, layer, adapters)
        with probe_mode(layer), torch.autocast(weight.device.type, autocast, enabled=autocast is not None):
            with torch.enable_grad():
                output = call(states)
                inputs = [states, *adapters.values()]
                gradients = torch.autograd.grad(output, inputs, direction.to(output), materialize_grads=True)
            return [output.detach(), *gradients, call(states.detach()[0])]

    expected = compute()
    layer.forward = MethodType(_forward, layer)
    try:
        actual = compute()
    finally:
        del layer.forward
    for ours, theirs in zip(actual, expected, strict=True):
        require_close(ours, theirs, is_half=True)

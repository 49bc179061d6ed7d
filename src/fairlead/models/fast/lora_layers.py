"""A forward method for LoRA and DoRA layers that rounds the sum of the base output and the update only once.

peft adds the update to an output that is already rounded to 16 bits, so any part below half a rounding step vanishes.
That is most of what the first steps of a run learn. Here the update is computed first, and the base matmul accumulates
onto it in float32. In float32, where that does not matter, the update is added in place, which is faster.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from fairlead.models import patches
from fairlead.models.fast import dora
from fairlead.models.fast.accuracy import Expected
from fairlead.models.fast.fast_paths import FastPaths, probe_mode
from fairlead.models.loading.quantised_linear import QuantisedLinear, find_dequantiser
from fairlead.models.loading.quantize import is_weight_only_int8
from fairlead.models.patches import Patch
from fairlead.models.precision import get_compute_dtype
from fairlead.ops.half_precision import add_to_product
from fairlead.ops.rounding import DROPPED_BITS, add_small_update

PATH = "single_rounding"
WRAPPERS = ("Linear", "Linear4bit", "Linear8bitLt")
MAX_FUSED_ROWS = 512
"""Up to this many rows, bitsandbytes may multiply by 4-bit codes directly, which is much faster than dequantising."""


def install(network: nn.Module, paths: FastPaths, autocast: torch.dtype | None) -> None:
    """Use the method in all LoRA and DoRA layers, if it agrees with peft on the smallest of them."""
    layers = list_supported(network)
    if not layers:
        return
    example = min(layers, key=lambda layer: layer.in_features * layer.out_features)
    if example.weight.is_meta or paths.check(PATH, partial(_compare_with_peft, example, autocast)):
        for layer in layers:
            patches.install(layer, Patch.LORA, _forward)


def list_supported(network: nn.Module) -> list[Any]:
    return [module for module in network.modules() if _is_supported(module)]


def hold_dora_scales(network: nn.Module) -> AbstractContextManager[None]:
    return dora.hold_scales(list(filter(is_installed, network.modules())))


def is_installed(module: nn.Module) -> bool:
    return patches.has(module, Patch.LORA)


def _is_supported(module: Any) -> bool:
    if not hasattr(module, "lora_A") or type(module).__name__ not in WRAPPERS or patches.is_replaced(module):
        return False
    base = module.base_layer
    is_known = type(base) is nn.Linear or type(base).__name__ in ("Conv1D", "Linear4bit")
    is_wrapped = patches.is_replaced(base, besides=(Patch.KERNEL,)) or base._forward_hooks or base._forward_pre_hooks
    has_known_variants = all(dora.is_dora(module, name) for name in module.lora_variant)
    return (is_weight_only_int8(base) or (is_known and not is_wrapped)) and has_known_variants


def _forward(layer: Any, states: Tensor) -> Tensor:
    base = layer.base_layer
    is_4bit = type(base).__name__ == "Linear4bit" or (isinstance(base, QuantisedLinear) and base.bits == 4)
    rows = states.reshape(-1, states.shape[-1])
    rows = rows.to(base.compute_dtype) if is_4bit else rows
    dtype = get_compute_dtype(rows)
    names = dora.list_active(layer)
    has_dora = any(dora.is_dora(layer, name) for name in names)
    is_half = bool({dtype, states.dtype} & DROPPED_BITS.keys())
    if layer.merged or (has_dora and len(names) > 1):
        return type(layer).forward(layer, states)
    if not (is_half or has_dora):
        return _add_in_place(layer, names, states)

    rows = rows.to(dtype)
    is_fused = is_4bit and dtype in DROPPED_BITS and len(rows) <= MAX_FUSED_ROWS and _is_decoding(states)
    multiply_base = partial(multiply, base, is_fused=is_fused)
    if has_dora:
        output = _apply_dora(layer, names[0], rows, multiply_base)
    else:
        output = multiply_base(_compute_update(layer, names, rows), rows)

    output = output.view(*states.shape[:-1], -1)
    return output.to(states.dtype) if is_4bit else output  # As in bitsandbytes.


def _add_in_place(layer: Any, names: list[str], states: Tensor) -> Tensor:
    """Let the second factor's matmul accumulate onto the output. peft writes three more tensors of that size."""
    ups = [layer.lora_B[name] for name in names]
    if type(layer).__name__ != "Linear" or any(up.bias is not None or up.weight.dtype != states.dtype for up in ups):
        return type(layer).forward(layer, states)

    rows = states.reshape(-1, states.shape[-1])
    output = layer.base_layer(rows)
    for name, up in zip(names, ups, strict=True):
        output.addmm_(layer.lora_A[name](layer.lora_dropout[name](rows)), up.weight.t(), alpha=layer.scaling[name])
    return output.view(*states.shape[:-1], -1)


def multiply(base: Any, update: Tensor | None, rows: Tensor, *, is_fused: bool = False) -> Tensor:
    """Return the output of the base layer plus the update."""
    if is_fused:
        return base(rows) if update is None else add_small_update(base(rows), update)
    if (read_weight := find_dequantiser(base, rows.dtype)) is not None:
        output = _QuantisedProduct.apply(update, rows, read_weight)
        return output if base.bias is None else output + base.bias.to(rows.dtype)
    weight = base.weight.t() if type(base).__name__ == "Conv1D" else base.weight
    return add_to_product(update, rows, weight, base.bias)


def _apply_dora(
    layer: Any, name: str, rows: Tensor, multiply_base: Callable[[Tensor | None, Tensor], Tensor]
) -> Tensor:
    """DoRA's update is (scale - 1) W x + scale B A x. In 16 bits, a second base matmul accumulates onto it."""
    down = layer.lora_A[name]
    inputs = layer.lora_dropout[name](rows)
    low_rank = layer.lora_B[name](down(layer._cast_input_dtype(inputs, down.weight.dtype)) * layer.scaling[name])

    output = multiply_base(None, inputs)
    bias = layer.base_layer.bias
    scale = dora.get_scale(layer, name)
    update = ((scale - 1) * (output if bias is None else output - bias) + scale * low_rank).to(rows.dtype)
    return output + update if inputs is rows and rows.dtype not in DROPPED_BITS else multiply_base(update, rows)


def _is_decoding(states: Tensor) -> bool:
    """A sampler passes one token per row, as [B, H] or [B, 1, H]."""
    return not torch.is_grad_enabled() and (states.ndim == 2 or states.shape[-2] == 1)


def _compute_update(layer: Any, names: list[str], rows: Tensor) -> Tensor | None:
    """Return the sum [N, O] of the active adapters' outputs, or None if there are none."""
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

    def draw(name: str, parameter: Tensor) -> Tensor:
        values = sample(parameter.shape).to(parameter)
        if "magnitude" in name:  # DoRA's update is accurate for scales around 1, which is where training keeps them.
            return parameter.detach() * (1 + values / 4)
        return values / parameter.shape[-1] ** 0.5

    adapters = {name: draw(name, each).requires_grad_() for name, each in layer.named_parameters() if "lora_" in name}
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

    expected = Expected.of(compute, is_half=autocast is not None or weight.dtype.itemsize < 4)
    with patches.replace_forwards({layer: partial(_forward, layer)}):
        expected.require(compute())

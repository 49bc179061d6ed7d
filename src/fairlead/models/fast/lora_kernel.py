"""A faster forward method for peft's LoRA layers in float32 on CPUs.

peft computes ``base(x) + B(A(x)) * scaling``, which allocates three more tensors of the output's size. Here the second
matmul accumulates into the output. Where oneDNN is faster than torch's BLAS, it also applies the frozen weight.
"""

from __future__ import annotations

from typing import Any, cast

import torch
from peft.tuners import lora
from torch import Tensor, nn

from fairlead.models.fast.fast_paths import FastPaths, require_close
from fairlead.ops import onednn

PATH = "fused_lora"
MIN_ELEMENTS = onednn.MIN_WEIGHT_ELEMENTS
"""Layers with smaller weights keep peft's method, because their time goes to Python."""


class Linear(lora.Linear):
    """peft's layer with the faster method. Anything but plain LoRA on a frozen weight uses peft's own."""

    def forward(self, x: Tensor, *args: Any, **kwargs: Any) -> Tensor:
        layer = cast(Any, self.base_layer)
        is_plain = not (args or kwargs or self.merged or self.lora_variant or layer.weight.requires_grad)
        is_float32 = x.is_cpu and x.dtype == torch.float32 and not torch.is_autocast_enabled("cpu")
        if not (is_plain and is_float32):
            return super().forward(x, *args, **kwargs)
        rows = x.reshape(-1, x.shape[-1])
        weight = layer.weight.t() if self.fan_in_fan_out else layer.weight
        output = cast(Any, _FrozenLinear).apply(rows, weight) if onednn.is_preferred(weight) else rows @ weight.t()
        if layer.bias is not None:
            output.add_(layer.bias)
        for name in () if self.disable_adapters else filter(self.lora_A.__contains__, self.active_adapters):
            reduced = self.lora_A[name](self.lora_dropout[name](rows))
            output.addmm_(reduced * self.scaling[name], cast(Any, self.lora_B[name]).weight.t())
        return output.view(*x.shape[:-1], -1)


class _FrozenLinear(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, rows: Tensor, weight: Tensor) -> Tensor:
        ctx.save_for_backward(weight)
        if not onednn.suits_layout(weight):
            return rows @ weight.t()
        return onednn.linear(rows, weight).detach()  # Autograd forbids changing a view that is returned here.

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> tuple[Tensor, None]:
        return onednn.matmul(gradients[0], ctx.saved_tensors[0]), None


def install(network: nn.Module, paths: FastPaths) -> None:
    """Use the faster method in all suitable layers, if the first one gives peft's output and gradients."""
    layers = [module for module in network.modules() if _is_suitable(module)]
    if layers and paths.check(PATH, lambda: _compare_with_peft(layers[0])):
        for layer in layers:
            layer.__class__ = Linear


def uninstall(network: nn.Module) -> None:
    for module in network.modules():
        if type(module) is Linear:
            cast(Any, module).__class__ = lora.Linear


def _is_suitable(module: Any) -> bool:
    if type(module) is not lora.Linear or any(module.lora_bias.values()):
        return False
    layer = cast(Any, module.base_layer)
    is_plain = (type(layer) is nn.Linear or type(layer).__name__ == "Conv1D") and "forward" not in vars(layer)
    is_float32 = all(parameter.is_cpu and parameter.dtype == torch.float32 for parameter in module.parameters())
    return is_plain and is_float32 and layer.weight.numel() >= MIN_ELEMENTS


def _compare_with_peft(layer: Any) -> None:
    """Compare both methods with random adapter weights, because a new adapter's B matrix is zero."""
    generator = torch.Generator().manual_seed(0)
    adapters = {
        name: (torch.randn(parameter.shape, generator=generator) / parameter.shape[-1] ** 0.5).requires_grad_()
        for name, parameter in layer.named_parameters()
        if name.startswith(("lora_A.", "lora_B."))
    }
    states = torch.randn(2, 3, layer.in_features, generator=generator).requires_grad_()
    results: list[Tensor] = []
    for layer_class in (Linear, lora.Linear):
        layer.__class__ = layer_class
        try:
            with torch.enable_grad(), torch.random.fork_rng([]):  # Both sides get the same dropout mask.
                output = torch.func.functional_call(layer, adapters, (states,))
                inputs = [states, *adapters.values()]
                gradients = torch.autograd.grad(output.square().sum(), inputs, materialize_grads=True)
        finally:
            layer.__class__ = lora.Linear
        results += [output.detach(), *gradients]
    half = len(results) // 2
    is_rounded = torch.get_float32_matmul_precision() != "highest"
    for actual, expected in zip(results[:half], results[half:], strict=True):
        require_close(actual, expected, is_half=is_rounded)

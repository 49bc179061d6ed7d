"""Linear layers for a few rows: their weights, adapters added in, copied into a layout that a product with few rows
reads fast, for as long as decoding lasts. On CPUs and in fp32, without autocast; elsewhere, and for layers of another
kind, nothing changes.

Prompts, of many tokens a row, go the usual way. The copies take at most as much memory as the weights.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from fairlead.ops import onednn

Product = Callable[[Tensor], Tensor]

MOST_ROWS = 256
"""Above, the usual product is as fast."""
MOST_BYTES = 1 << 31
"""Of weights: a larger network is left as it is."""
LARGE, LARGE_FOR_FEW, FEW = 1 << 23, 1 << 19, 16
"""Numbers of a weight from which the layout of oneDNN is faster than a transposed one: of any, and of FEW rows."""


@contextmanager
def packed(network: Any) -> Iterator[None]:
    """Inside, the network's linear layers serve few rows from copies of their weights, made when first needed. Weights
    must not change meanwhile."""
    with replaced({module: _FewRows(module) for module in network.modules() if is_packable(module)}, network):
        yield


@contextmanager
def replaced(forwards: dict[Any, Any], network: Any) -> Iterator[None]:
    """Inside, modules have other forward functions; with a ``network``, which they copy, where it is not too large."""
    if network is not None and sum(p.numel() * p.element_size() for p in network.parameters()) > MOST_BYTES:
        forwards = {}
    for module, forward in forwards.items():
        module.forward = forward
    try:
        yield
    finally:
        for module in forwards:
            del module.forward


def is_linear(module: Any) -> bool:
    """Whether a module is a linear layer, or plain LoRA on one."""
    if "forward" in vars(module):
        return False
    layer = module.base_layer if hasattr(module, "lora_A") else module
    if type(layer) is not nn.Linear and type(layer).__name__ != "Conv1D":
        return False
    return layer is module or not (
        type(module).__name__ != "Linear" or module.merged or module.lora_variant or any(module.lora_bias.values())
    )


class _FewRows:
    """The forward of a layer, while it is packed."""

    def __init__(self, module: nn.Module) -> None:
        self._module, self._plain = module, module.forward
        self._kept: Product | None = None

    def __call__(self, states: Tensor) -> Tensor:
        rows = states.numel() // states.shape[-1]
        if rows > MOST_ROWS or (states.dim() > 2 and states.shape[-2] > 1):  # prompts
            return self._plain(states)
        if self._kept is None:
            self._kept = product(*weights_of(self._module), rows)
        return self._kept(states)


def is_packable(module: Any) -> bool:
    return is_linear(module) and module.weight.device.type == "cpu" and module.weight.dtype == torch.float32


def weights_of(module: Any) -> tuple[Tensor, Tensor | None]:
    """[outputs, inputs] with the active adapters added in, and the bias."""
    layer = module.base_layer if hasattr(module, "lora_A") else module
    weight = layer.weight
    if layer is not module and not module.disable_adapters:
        for name in module.active_adapters:
            if name in module.lora_A:
                weight = weight + module.get_delta_weight(name)
    return weight.t() if type(layer).__name__ == "Conv1D" else weight, layer.bias


def unpacked(module: Any, dtype: torch.dtype) -> Product:
    """states [..., inputs] of ``dtype`` -> what a layer makes of them in that dtype, with its weight as it is. Adapters
    stay apart: what they add may be less than halves can tell from the weight."""
    layer = module.base_layer if hasattr(module, "lora_A") else module
    weight = layer.weight.t() if type(layer).__name__ == "Conv1D" else layer.weight
    is_adapted = layer is not module and not module.disable_adapters
    names = [name for name in module.active_adapters if name in module.lora_A] if is_adapted else []
    if not names:
        return lambda states: F.linear(states, weight, layer.bias)
    down = torch.cat([module.lora_A[name].weight for name in names]).to(dtype)
    up = torch.cat([module.lora_B[name].weight * module.scaling[name] for name in names], 1).t().to(dtype)
    return lambda states: F.linear(states, weight, layer.bias).addmm_(F.linear(states, down), up)


def product(weight: Tensor, bias: Tensor | None, rows: int) -> Product:
    """states [..., inputs] -> states @ weight.T + bias; ``rows`` is how many there are at first."""
    if onednn.is_preferred(weight):
        return partial(onednn.linear, weight=onednn.reordered(weight) if rows > FEW else weight.contiguous(), bias=bias)
    if weight.numel() >= (LARGE if rows > FEW else LARGE_FOR_FEW) and onednn.is_available():
        return partial(onednn.linear, weight=onednn.reordered(weight), bias=bias)
    transposed = weight.t().contiguous()
    if bias is None:
        return lambda states: torch.matmul(states, transposed)
    return lambda states: torch.matmul(states, transposed).add_(bias)

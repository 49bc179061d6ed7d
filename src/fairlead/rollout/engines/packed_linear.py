"""Speeds up linear layers for the small batches of decoding, on CPUs in fp32.

While decoding lasts, the weights and their adapters are merged into copies whose layout suits a matmul with few
rows. The copies take at most as much memory as the weights. Prompts, other devices and other kinds of layers are not
affected.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial, reduce
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from fairlead.models import patches
from fairlead.models.architecture import is_multimodal, list_other_modalities
from fairlead.models.fast import dora, lora_layers
from fairlead.models.loading.quantize import is_weight_only_int8
from fairlead.models.patches import Patch
from fairlead.ops import onednn
from fairlead.ops.half_precision import add_to_product
from fairlead.rollout.engines.frozen_weights import FrozenWeights, Matmul
from fairlead.rollout.engines.quantised_linear import build_tiled_matmul, can_tile
from fairlead.utils import devices

Cast = Callable[[Tensor, torch.dtype], Tensor]

MAX_ROWS = 256
"""With more rows than this, the ordinary matmul is just as fast."""
MAX_BYTES = 1 << 31
"""The weights of a larger network are not copied."""
LARGE = 1 << 23
LARGE_FOR_FEW = 1 << 19
FEW_ROWS = 16
"""oneDNN's layout beats a transposed weight from `LARGE` elements on, or `LARGE_FOR_FEW` with up to `FEW_ROWS` rows."""
LARGE_IN_PLACE = 1 << 22
MAX_BLAS_ROWS = 4
"""Without a copy, oneDNN beats MKL on Intel CPUs from this many elements on, if there are more than this many rows."""


@contextmanager
def prepack_linears(network: Any, frozen: FrozenWeights | None = None) -> Iterator[None]:
    """Temporarily make the linear layers use repacked weights for small batches.

    The copies are made on first use, so the weights must not change inside the context.
    """
    # The features of a vision tower are cached. They must round alike whether sampling or training asks for them
    # first, because a resumed run can start with either.
    has_tower = hasattr(network, "config") and is_multimodal(network.config)
    tower_weights = set(list_other_modalities(network).values()) if has_tower else set()
    layers = [module for module in network.modules() if is_packable(module) and module.weight not in tower_weights]

    # A LoRA layer passes a prompt to its parts as plain rows, which would be taken for decoding and cost a copy.
    parts = {part for layer in layers for part in layer.modules() if part is not layer}
    packed = [] if is_too_large(network) else [layer for layer in layers if layer not in parts]
    with patches.replace_forwards({layer: _PackedForward(layer, frozen) for layer in packed}):
        yield


def is_too_large(network: Any) -> bool:
    """Return whether a network's weights are too large to be copied for decoding."""
    return sum(parameter.numel() * parameter.element_size() for parameter in network.parameters()) > MAX_BYTES


def can_copy_int8(network: Any) -> bool:
    """Return whether an 8-bit network is so small that its weights would also be copied if they were in float32."""
    return 4 * sum(parameter.numel() for parameter in network.parameters()) <= MAX_BYTES


def is_int8(module: Any) -> bool:
    """Return whether a module is an 8-bit layer, with or without plain LoRA."""
    if not hasattr(module, "lora_A"):
        return is_weight_only_int8(module)
    is_plain = not _has_unknown_forward(module) and _has_plain_lora(module, "Linear8bitLt")
    return is_plain and is_weight_only_int8(module.base_layer)


def is_linear(module: Any) -> bool:
    """Return whether a module is a linear layer, with or without plain LoRA."""
    if _has_unknown_forward(module):
        return False
    layer = module.base_layer if hasattr(module, "lora_A") else module
    if type(layer) is not nn.Linear and type(layer).__name__ != "Conv1D":
        return False
    return layer is module or _has_plain_lora(module, "Linear")


def is_tiled(module: Any, dtype: torch.dtype) -> bool:
    """Return whether `build_plain_matmul` can compute a 4-bit layer, with or without plain LoRA."""
    if not hasattr(module, "lora_A"):
        return can_tile(module, dtype)
    is_plain = not _has_unknown_forward(module) and _has_plain_lora(module, "Linear4bit")
    return is_plain and can_tile(module.base_layer, dtype)


def _has_unknown_forward(module: Any) -> bool:
    return patches.is_replaced(module, besides=(Patch.KERNEL, Patch.LORA))


def _has_plain_lora(module: Any, class_name: str) -> bool:
    """DoRA counts as plain where `lora_layers` computes it."""
    has_unknown_variant = module.lora_variant and not (
        lora_layers.is_installed(module) and len(module.active_adapters) == 1
    )
    is_special = module.merged or has_unknown_variant or any(module.lora_bias.values())
    return type(module).__name__ == class_name and not is_special


class _PackedForward:
    """The forward method of a linear layer while it is repacked."""

    def __init__(self, module: nn.Module, frozen: FrozenWeights | None) -> None:
        self._module = module
        self._original_forward = module.forward
        self._frozen = frozen
        self._matmul: Matmul | None = None

    def __call__(self, states: Tensor) -> Tensor:
        rows = states.numel() // states.shape[-1]
        if rows > MAX_ROWS or (states.dim() > 2 and states.shape[-2] > 1):  # prompts
            return self._original_forward(states)
        if self._matmul is None and self._frozen is not None:
            self._matmul = self._frozen.build_matmul([self._module])
        if self._matmul is None:
            self._matmul = build_packed_matmul(*merge_lora_weights(self._module), rows)
        return self._matmul(states)


def is_packable(module: Any) -> bool:
    return is_linear(module) and devices.is_cpu(module.weight.device) and module.weight.dtype == torch.float32


def merge_lora_weights(module: Any) -> tuple[Tensor, Tensor | None]:
    """Return the weight [outputs, inputs] with the active adapters merged in, and the bias."""
    layer = module.base_layer if hasattr(module, "lora_A") else module
    orient = Tensor.t if type(layer).__name__ == "Conv1D" else Tensor.detach
    weight = orient(layer.weight)
    for name in dora.list_active(module) if layer is not module else ():
        weight = weight + orient(module.get_delta_weight(name))
        if dora.is_dora(module, name):
            weight = weight * dora.get_scale(module, name)[:, None]
    return weight, layer.bias


def build_plain_matmul(module: Any, dtype: torch.dtype, cast: Cast = Tensor.to) -> Matmul:
    """Return a function that applies a layer in ``dtype`` without copying its weight.

    The adapters are not merged, because their update may be smaller than the rounding error of a half-precision
    weight. Their factors are read as ``cast`` returns them, so that a CUDA graph can see later updates.
    """
    layer = module.base_layer if hasattr(module, "lora_A") else module
    weight = layer.weight.t() if type(layer).__name__ == "Conv1D" else layer.weight
    names = dora.list_active(module) if layer is not module else []
    if any(dora.is_dora(module, name) for name in names):
        return module
    factors = [
        (cast(module.lora_A[name].weight, dtype), cast(module.lora_B[name].weight, dtype).t(), module.scaling[name])
        for name in names
    ]
    if lora_layers.is_installed(module) and dtype.itemsize == 2:
        return partial(_multiply_rounding_once, weight=weight, bias=layer.bias, factors=factors)

    base = build_tiled_matmul(layer) if can_tile(layer, dtype) else _build_matmul_in_place(weight, layer.bias)
    if not names:
        return base

    def matmul(states: Tensor) -> Tensor:
        outputs = base(states)
        for down, up, scale in factors:
            outputs.addmm_(F.linear(states, down), up, alpha=scale)
        return outputs

    return matmul


def _multiply_rounding_once(
    states: Tensor, weight: Tensor, bias: Tensor | None, factors: list[tuple[Tensor, Tensor, float]]
) -> Tensor:
    """Compute a 16-bit layer as `lora_layers` does in training."""
    # addmm applies the scale without launching another kernel. With beta=0, it ignores its first argument.
    updates = [torch.addmm(up[0], F.linear(states, down), up, beta=0, alpha=scale) for down, up, scale in factors]
    return add_to_product(reduce(torch.add, updates) if updates else None, states, weight, bias)


def _build_matmul_in_place(weight: Tensor, bias: Tensor | None) -> Matmul:
    with_onednn, with_blas = (partial(linear, weight=weight, bias=bias) for linear in (onednn.linear, F.linear))
    if onednn.is_preferred(weight):
        return with_onednn
    is_suitable = weight.is_cpu and weight.dtype == torch.float32 and weight.is_contiguous()
    if not (is_suitable and weight.numel() >= LARGE_IN_PLACE and onednn.is_available()):
        return with_blas
    return lambda states: (with_onednn if len(states) > MAX_BLAS_ROWS else with_blas)(states)


def build_packed_matmul(weight: Tensor, bias: Tensor | None, rows: int) -> Matmul:
    """Return a function that computes ``states @ weight.T + bias``. ``rows`` is the initial batch size."""
    if onednn.is_preferred(weight):
        return partial(
            onednn.linear, weight=onednn.prepack_weight(weight) if rows > FEW_ROWS else weight.contiguous(), bias=bias
        )
    if weight.numel() >= (LARGE if rows > FEW_ROWS else LARGE_FOR_FEW) and onednn.is_available():
        return partial(onednn.linear, weight=onednn.prepack_weight(weight), bias=bias)
    transposed = weight.t().contiguous()
    if bias is None:
        return lambda states: torch.matmul(states, transposed)
    return lambda states: torch.matmul(states, transposed).add_(bias)

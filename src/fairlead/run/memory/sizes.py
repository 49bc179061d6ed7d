"""Computes the exact sizes of a run's weights, gradients, optimizer states and KV cache, by role.

The working memory of a training step is estimated in `trace`.
"""

from __future__ import annotations

import math
import os
import platform
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any

import torch
from torch import nn

from fairlead.config import OptimSection, QuantizeSection
from fairlead.models.architecture import get_text_prefix
from fairlead.models.lora.targets import is_linear
from fairlead.models.roles import Models
from fairlead.training.optimizers import uses_muon
from fairlead.utils import devices

HEADS = "heads."
_QUANTISED_BYTES_ATTRIBUTE = "quantised_bytes"
"""The attribute that stores the quantised size of a layer on the meta device."""
BLOCK = 64
"""The number of weights per scale in 4-bit quantisation."""
OUTER_BLOCK = 256
"""The number of scales per second-level scale in double quantisation."""
BLOCK_8BIT = 256
"""The number of state values per scale in 8-bit optimizers."""
SMALLEST_8BIT = 4096
"""The number of values in the smallest tensor whose optimizer state is stored in 8 bits."""
_FLOAT32_BYTES = 4

LAYERS_WITHOUT_KEYS = ("linear_attention", "mamba", "conv")
"""These `layer_types` have a state whose size does not depend on the length of the text."""

GLIBC_FRAGMENTATION = 1.75
"""The factor by which fragmentation can increase the working memory of a step, measured with glibc 2.36.

It applies if `reuses_freed` returns False.
"""


@dataclass(frozen=True, slots=True)
class Part:
    """The parameter counts of one role, and the bytes of its weights, gradients and optimizer state."""

    role: str
    parameters: int
    trainable: int
    weights: int
    gradients: int
    """Gradients are allocated from the first backward pass of a step until the step ends."""
    states: Mapping[str, int]
    """The bytes of each field of the optimizer state."""


def measure_roles(
    models: Models, optim: OptimSection, num_shards: int = 1, *, is_offloaded: bool = False
) -> list[Part]:
    """Assign every parameter to one role, and return the sizes of each role, starting with the main network.

    The main network is called ``base`` if it has adapters, and is otherwise named after the role that is trained.
    Adapters and heads are named after their role. ``reference`` and ``value`` appear if these roles have separate
    models or layers. With ``num_shards``, the bytes are those on one rank's device, where offloaded shards are not.
    """
    sizes = parameter_sizes(models)
    trainable = {id(p) for p in models.trainable.values()}
    embeddings = models.embeddings()
    heads = models.output_heads()
    replicated = models.list_replicated() if num_shards > 1 else set[nn.Parameter]()

    def take_share(parameter: nn.Parameter, num_bytes: int) -> int:
        if parameter in replicated:
            return num_bytes
        return 0 if is_offloaded else num_bytes // num_shards

    by_role: dict[str, list[nn.Parameter]] = {}
    network_first = sorted(models.named_parameters(), key=lambda item: not item[0].startswith("network."))
    for name, parameter in network_first:
        by_role.setdefault(_get_role(name, models), []).append(parameter)

    parts: list[Part] = []
    for role, parameters in by_role.items():
        states: dict[str, int] = {}
        trained = [p for p in parameters if id(p) in trainable]
        for parameter in trained:
            parameter_state = state_bytes(
                optim,
                tuple(parameter.shape),
                parameter.dtype,
                is_embedding=parameter in embeddings,
                is_head=parameter in heads,
            )
            for field, size in parameter_state.items():
                states[field] = states.get(field, 0) + take_share(parameter, size)

        part = Part(
            role=role,
            parameters=sum(sizes[id(p)][0] for p in parameters),
            trainable=sum(p.numel() for p in trained),
            weights=sum(take_share(p, sizes[id(p)][1]) for p in parameters),
            gradients=sum(take_share(p, p.nbytes) for p in trained),
            states=states,
        )
        parts.append(part)
    return parts


def _get_role(name: str, models: Models) -> str:
    if name.startswith(HEADS):
        return f"{name.split('.')[1]} head"
    if not name.startswith("network."):
        return name.split(".")[0]
    if models.is_peft:
        for adapter in models.network.peft_config:
            if f".{adapter}." in name:
                return f"{adapter} adapter"
        return "base"
    return models.main


def parameter_sizes(models: nn.Module) -> dict[int, tuple[int, int]]:
    """Map the id of each parameter to its number of values and its bytes, including quantisation scales."""
    sizes: dict[int, tuple[int, int]] = {}
    for module in models.modules():
        for parameter in module.parameters(recurse=False):
            sizes.setdefault(id(parameter), (parameter.numel(), parameter.nbytes))

        layer: Any = module
        if hasattr(module, "base_layer"):  # peft's wrappers have the same class names as the layers that they wrap.
            continue
        if is_marked_quantised(module):
            sizes[id(layer.weight)] = layer.weight.numel(), getattr(module, _QUANTISED_BYTES_ATTRIBUTE)
        elif type(module).__name__ in ("Linear4bit", "Linear8bitLt") and not layer.weight.is_floating_point():
            sizes[id(layer.weight)] = (
                layer.in_features * layer.out_features,
                layer.weight.nbytes + _count_scale_bytes(layer),
            )
    return sizes


def mark_quantised(model: Any, section: QuantizeSection) -> None:
    """Store the quantised size on each linear layer of a meta model. The head and a vision tower are left out."""
    prefix = get_text_prefix(model)
    for name, module in model.named_modules():
        if name.startswith(prefix) and is_linear(module) and module is not model.get_output_embeddings():
            rows, columns = module.get_parameter("weight").shape
            if type(module).__name__ == "Conv1D":  # GPT-2 stores its weight matrices transposed.
                rows, columns = columns, rows
            setattr(module, _QUANTISED_BYTES_ATTRIBUTE, quantised_bytes(rows, columns, section))


def is_marked_quantised(module: nn.Module) -> bool:
    return hasattr(module, _QUANTISED_BYTES_ATTRIBUTE)


def _count_scale_bytes(layer: Any) -> int:
    """Return the bytes of the quantisation scales and code tables of a bitsandbytes layer."""
    state = getattr(layer.weight, "quant_state", None)
    if state is None:
        return (layer.weight.SCB if layer.weight.SCB is not None else layer.state.SCB).nbytes

    tensors = [state.absmax, state.code]
    if state.state2 is not None:  # With double quantisation, the scales have scales of their own.
        tensors += [state.state2.absmax, state.state2.code, state.offset]
    return sum(tensor.nbytes for tensor in tensors)


def quantised_bytes(rows: int, columns: int, section: QuantizeSection) -> int:
    """Return the bytes that bitsandbytes uses to store a matrix of shape [rows, columns].

    8-bit quantisation uses one byte per weight and one fp32 scale per row (Dettmers et al. 2022). 4-bit quantisation
    uses half a byte per weight, one fp32 scale per BLOCK weights, and a table of 16 codes. With ``double_quant``,
    each scale takes one byte instead, plus one fp32 scale per OUTER_BLOCK scales, an fp32 mean, and a table of 256
    codes (Dettmers et al. 2023).
    """
    num_weights = rows * columns
    if section.bits == 8:
        return num_weights + _FLOAT32_BYTES * rows

    weight_bytes = math.ceil(num_weights / 2)
    code_bytes = _FLOAT32_BYTES * 16
    num_scales = math.ceil(num_weights / BLOCK)
    if section.double_quant:
        outer_scale_bytes = _FLOAT32_BYTES * math.ceil(num_scales / OUTER_BLOCK)
        outer_code_bytes = _FLOAT32_BYTES * 256
        mean_bytes = _FLOAT32_BYTES
        scale_bytes = num_scales + outer_scale_bytes + outer_code_bytes + mean_bytes
    else:
        scale_bytes = _FLOAT32_BYTES * num_scales
    return weight_bytes + code_bytes + scale_bytes


def state_bytes(
    optim: OptimSection,
    shape: tuple[int, ...],
    dtype: torch.dtype,
    *,
    is_embedding: bool = False,
    is_head: bool = False,
) -> dict[str, int]:
    """Return the bytes of each field of the optimizer state for one parameter.

    The code tables of 8-bit optimizers (2 kB, shared by all parameters) are not included. The state of an embedding
    is never stored in 8 bits.
    """
    name = optim.name.removeprefix("paged-")
    numel = math.prod(shape)
    if name == "sgd":
        return {}

    if name.endswith("-8bit"):
        moments = {"adamw-8bit": (1, 2), "lion-8bit": (1,)}[name]
        if numel < SMALLEST_8BIT or is_embedding:
            return {f"state{moment}": _FLOAT32_BYTES * numel for moment in moments}
        scale_bytes = _FLOAT32_BYTES * math.ceil(numel / BLOCK_8BIT)
        states = {f"state{moment}": numel for moment in moments}
        scales = {f"absmax{moment}": scale_bytes for moment in moments}
        return states | scales

    if name == "lion" or (name == "muon" and uses_muon(shape) and not (is_embedding or is_head)):
        return {"exp_avg": numel * dtype.itemsize}

    if name.startswith("adafactor") and len(shape) > 1:  # For a matrix, it stores only row and column means.
        rows = numel // shape[-1]
        columns = numel // shape[-2]
        return {"row_var": rows * dtype.itemsize, "col_var": columns * dtype.itemsize, "step": _FLOAT32_BYTES}
    if name.startswith("adafactor"):
        return {"variance": numel * dtype.itemsize, "step": _FLOAT32_BYTES}

    if optim.state_dtype == "bfloat16":
        return {"exp_avg": 2 * numel, "exp_avg_sq": 2 * numel}
    return {"exp_avg": numel * dtype.itemsize, "exp_avg_sq": numel * dtype.itemsize, "step": _FLOAT32_BYTES}


def cache_bytes(config: Any, *, rows: int, length: int, dtype: torch.dtype) -> int:
    """Return the bytes of the KV cache for ``rows`` sequences of ``length`` tokens."""
    layer_configs = config.per_layer_config if getattr(config, "is_heterogeneous", False) else None
    layer_types = getattr(config, "layer_types", None) or ["attention"] * config.num_hidden_layers
    num_shared_layers = getattr(config, "num_kv_shared_layers", None) or 0
    unshared_types = layer_types[: len(layer_types) - num_shared_layers]

    values_per_token = 0
    for index, layer_type in enumerate(unshared_types):
        if layer_type not in LAYERS_WITHOUT_KEYS:
            layer_config = config if layer_configs is None else layer_configs[index]
            values_per_token += _count_cached_values(layer_config)
    return values_per_token * rows * length * dtype.itemsize


def _count_cached_values(config: Any) -> int:
    """Return the size of one token's keys and values in one layer."""
    heads = getattr(config, "num_attention_heads", None)
    if not heads:
        return 0

    key_width = getattr(config, "qk_head_dim", None) or getattr(config, "head_dim", None) or config.hidden_size // heads
    value_width = max(getattr(config, "v_head_dim", None) or 0, key_width)  # Narrower values are padded.
    key_value_heads = getattr(config, "num_key_value_heads", None) or heads
    return key_value_heads * (key_width + value_width)


def total(parts: Iterable[Part]) -> dict[str, int]:
    """Return the bytes of the weights, gradients and optimizer state, summed over all roles."""
    parts = list(parts)
    return {
        "weights": sum(part.weights for part in parts),
        "gradients": sum(part.gradients for part in parts),
        "optimizer": sum(sum(part.states.values()) for part in parts),
    }


def reuses_freed(device: torch.device) -> bool:
    """Return whether the allocator reuses freed memory efficiently. glibc's default allocator fragments it."""
    is_customised = "malloc" in os.environ.get("LD_PRELOAD", "") or "MALLOC_MMAP_THRESHOLD_" in os.environ
    return not devices.is_cpu(device) or platform.libc_ver()[0] != "glibc" or is_customised


def read_available_memory(device: torch.device) -> tuple[int, int]:
    """Return the free and the total memory of the device in bytes."""
    return devices.read_memory(device)


def read_host_share() -> int:
    """Return the free bytes of the host, divided among the ranks on this machine."""
    return devices.read_memory(devices.CPU)[0] // int(os.environ.get("LOCAL_WORLD_SIZE", "1"))

"""A forward method for fused experts that applies LoRA to the routed activations, and decodes without waiting.

peft adds an adapter to a copy of all experts' weights in every pass, which takes far longer than decoding a token. In
16 bits, that sum also rounds away most of a small update. transformers ignores autocast, and multiplies by float32
experts in float32.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from fairlead.models import patches
from fairlead.models.fast.accuracy import Expected
from fairlead.models.fast.fast_paths import FastPaths, MismatchError
from fairlead.models.patches import Patch
from fairlead.models.precision import get_compute_dtype
from fairlead.ops.masked import select_rows
from fairlead.ops.matmul_precision import get_matmul_precision
from fairlead.utils import devices

PATH = "routed_experts"
PROJECTIONS = ("gate_up_proj", "up_proj", "down_proj")
RANK_MULTIPLE = 8
"""The grouped matmul needs rows of a multiple of 16 bytes."""
MAX_STATIC_TOKENS = 1024
"""Passes of up to this many tokens, which include every decoding step, may use `_StaticRouting`."""
GATHER_TRAFFIC = 3
"""A gathered weight is read, written and read again."""


class _GroupedRouting:
    """Sorts the S pairs of a token and one of its experts, so that one grouped matmul serves all experts."""

    def __init__(self, choices: Tensor, num_experts: int) -> None:
        self.experts, self._order = choices.flatten().sort(stable=True)
        self.tokens = self._order // choices.shape[1]
        numbers = torch.arange(num_experts, device=choices.device)
        self._ends = (self.experts[:, None] <= numbers).sum(0, dtype=torch.int32)

    def multiply(self, rows: Tensor, weights: Tensor) -> Tensor:
        """Multiply each of the ``rows`` [S, I] by its expert's matrix in ``weights`` [E, I, O]."""
        from transformers.integrations.moe import _grouped_mm  # It has a fallback for older GPUs.

        return _grouped_mm(rows, weights, self._ends)

    def restore_order(self, rows: Tensor) -> Tensor:
        return rows[self._order.argsort()]


class _StaticRouting:
    """Does the same with shapes that are independent of the choices, so that a CUDA graph can replay it.

    A few pairs gather their weights. With more, every expert reads a row per token, which is zero unless the token has
    chosen it. Decoding is bound by reading the weights, so the additional arithmetic costs little.
    """

    def __init__(self, choices: Tensor) -> None:
        self._num_tokens = len(choices)
        self.experts = choices.flatten()
        self.tokens = torch.arange(choices.numel(), device=choices.device) // choices.shape[1]

    def multiply(self, rows: Tensor, weights: Tensor) -> Tensor:
        if GATHER_TRAFFIC * len(rows) <= len(weights):
            return torch.bmm(rows[:, None], weights[self.experts])[:, 0]
        spread = rows.new_zeros(len(weights), self._num_tokens, rows.shape[1])
        spread[self.experts, self.tokens] = rows
        return torch.bmm(spread, weights)[self.experts, self.tokens]

    def restore_order(self, rows: Tensor) -> Tensor:
        return rows


def _unwrap(module: Any) -> tuple[Any, list[Any]]:
    """Return the experts and peft's wrappers around them, of which there is one per adapted weight."""
    wrappers: list[Any] = []
    while hasattr(module, "parameter_name"):
        wrappers.append(module)
        module = module.base_layer
    return module, wrappers


def _iter_factors(wrapper: Any, dtype: torch.dtype) -> Iterator[tuple[Tensor, Tensor, float]]:
    """Yield A [E, I, r], B [E, r, O] and the scale of each active adapter."""
    for name in filter(wrapper.lora_A.__contains__, wrapper.active_adapters):
        # In peft's matrices, the expert is the slow index of A's rows and the fast index of B's columns.
        down = wrapper.lora_A[name].weight.to(dtype).unflatten(0, (wrapper.num_experts, -1))
        up = wrapper.lora_B[name].weight.to(dtype).unflatten(1, (-1, wrapper.num_experts)).permute(2, 1, 0)
        if padding := -down.shape[1] % RANK_MULTIPLE:
            down, up = (F.pad(factor, (0, 0, 0, padding)) for factor in (down, up))
        yield down.mT, up.contiguous(), wrapper.scaling[name]


def _forward(module: Any, hidden_states: Tensor, top_k_index: Tensor, top_k_weights: Tensor) -> Tensor:
    """Return the weighted sum [T, H] of the outputs of each token's K experts."""
    experts, wrappers = _unwrap(module)
    device = hidden_states.device
    is_decoding = not torch.is_grad_enabled() and len(hidden_states) <= MAX_STATIC_TOKENS
    # Decoding is bound by reading the weights, so a cast for each token would only slow it down.
    dtype = experts.down_proj.dtype if is_decoding else get_compute_dtype(experts.down_proj)
    is_cast = dtype != experts.down_proj.dtype
    is_static = is_decoding and _loops_over_groups(device, dtype)
    if not (wrappers or is_static or is_cast) or any(wrapper.merged for wrapper in wrappers):
        return type(module).forward(module, hidden_states, top_k_index, top_k_weights)
    routing = _StaticRouting(top_k_index) if is_static else _GroupedRouting(top_k_index, experts.num_experts)

    def project(name: str, rows: Tensor) -> Tensor:
        weights = getattr(experts, name).to(dtype)
        rows = rows.to(dtype)
        output = routing.multiply(rows, weights if experts.is_transposed else weights.mT)
        if wrappers:  # A small update would vanish in a 16-bit sum. It survives the rounding of later results.
            output = output.to(torch.promote_types(output.dtype, torch.float32))
        for wrapper in wrappers:
            if wrapper.parameter_name == name and not wrapper.disable_adapters:
                for down, up, scale in _iter_factors(wrapper, dtype):
                    output = output + routing.multiply(routing.multiply(rows, down) * scale, up)
        return output + getattr(experts, f"{name}_bias")[routing.experts] if experts.has_bias else output

    with torch.autocast(device.type, enabled=False):  # `project` has chosen the dtype.
        rows = select_rows(hidden_states, routing.tokens)
        if experts.has_gate:
            rows = experts._apply_gate(project("gate_up_proj", rows))
        else:
            rows = experts.act_fn(project("up_proj", rows))
        rows = project("down_proj", rows)
    if getattr(experts, "has_post_expert_norm", False):
        rows = experts.post_expert_norm(rows.to(experts.down_proj.dtype))
    outputs = routing.restore_order(rows).unflatten(0, top_k_index.shape)
    return (outputs * top_k_weights[..., None]).sum(1).to(hidden_states.dtype)


def _loops_over_groups(device: torch.device, dtype: torch.dtype) -> bool:
    """Even the GPUs that have a grouped kernel have it only for bfloat16."""
    return devices.loops_over_groups(device) or (devices.is_accelerator(device) and dtype != torch.bfloat16)


def install(network: nn.Module, paths: FastPaths, device: torch.device, *, needs_casts: bool = False) -> None:
    """Use the method wherever it helps, if it agrees with transformers and peft on one of the layers.

    ``needs_casts`` means that the weights are in float32, and the run multiplies in 16 bits.
    """
    layers = [
        module
        for name, module in network.named_modules()
        if not name.endswith(".base_layer") and hasattr(experts := _unwrap(module)[0], "has_gate")
        if module is not experts or needs_casts or _loops_over_groups(device, experts.down_proj.dtype)
    ]
    if not layers:
        return
    example = max(layers, key=lambda layer: len(_unwrap(layer)[1]))
    if devices.is_meta(device) or paths.check(PATH, partial(_compare_with_plain, example)):
        for layer in layers:
            patches.install(layer, Patch.EXPERTS, _forward)


def _compare_with_plain(layer: Any) -> None:
    """Compare outputs and gradients with random adapters as large as the weights, so that rounding hides no fault."""
    experts, wrappers = _unwrap(layer)
    if others := [wrapper.parameter_name for wrapper in wrappers if wrapper.parameter_name not in PROJECTIONS]:
        raise MismatchError(f"{others[0]} is adapted")
    weight = experts.down_proj.detach()
    sample = partial(torch.randn, generator=torch.Generator().manual_seed(0))
    gain = max((each.scaling[name] * each.r[name] ** 0.5 for each in wrappers for name in each.r), default=1.0)
    spread = (float(weight[0].float().std()) / gain) ** 0.5
    adapters = {
        name: (spread * sample(parameter.shape)).to(parameter).requires_grad_()
        for name, parameter in layer.named_parameters()
        if "lora_" in name
    }
    states = sample(experts.num_experts, weight.shape[2 if experts.is_transposed else 1]).to(weight).requires_grad_()
    shares, choices = sample(len(states), experts.num_experts).topk(min(2, experts.num_experts))
    inputs = (states, choices.to(weight.device), shares.softmax(1).to(weight))
    direction = sample(states.shape).to(weight)

    def compute() -> list[Tensor]:
        call = partial(torch.func.functional_call, layer, adapters)
        with torch.enable_grad():
            output = call(inputs)
            gradients = torch.autograd.grad(output, [states, *adapters.values()], direction, materialize_grads=True)
        with torch.no_grad():
            return [output.detach(), *gradients, call(inputs), call(tuple(each[:1] for each in inputs))]

    is_rounded = weight.dtype.itemsize < 4 or get_matmul_precision() != "highest"
    expected = Expected.of(compute, is_half=is_rounded)
    with patches.replace_forwards({layer: partial(_forward, layer)}):
        expected.require(compute())

"""Computes MLPs and norms in tiles along the sequence, so that their activations do not grow with its length.

Each tile keeps only its input, and is computed again in the backward pass. In a layer of Llama-3.1-8B, the MLP of
65,536 tokens would otherwise hold 11 GB, even with gradient checkpointing.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.checkpoint import checkpoint

from fairlead.models import patches
from fairlead.models.fast.accuracy import Expected
from fairlead.models.fast.fast_paths import FastPaths, find_failure, probe_mode
from fairlead.models.patches import Patch
from fairlead.models.precision import get_compute_dtype

PATH = "tiles"
TILE_TOKENS = 2048
"""A matmul with this many rows is bound by arithmetic, even if it has to dequantise its weight."""
PROBE_TOKENS = 8
CLASS_SUFFIXES = ("MLP", "RMSNorm", "LayerNorm")
"""The modules that compute each token on its own. A mixture of experts has a router, whose loss reads all tokens."""


def install(network: nn.Module, paths: FastPaths) -> None:
    """Tile the MLPs and norms that are not inside another. Each class is checked when it first gets a long input."""
    for child in network.children():
        has_experts = any("expert" in name for name, _ in child.named_modules())
        if not type(child).__name__.endswith(CLASS_SUFFIXES) or has_experts:
            install(child, paths)
        else:
            patches.install(child, Patch.TILES, partial(_forward, paths))


def _forward(paths: FastPaths, module: Any, *args: Any, **kwargs: Any) -> Any:
    whole = patches.get_inner_forward(module, Patch.TILES)
    states = args[0] if len(args) == 1 and not kwargs else None
    # The norms of attention heads get more dimensions, and which of them is the sequence depends on the family.
    is_long = isinstance(states, Tensor) and states.ndim == 3 and states.shape[0] * states.shape[1] > TILE_TOKENS
    if is_long and _is_verified(paths, module, whole, args[0]):
        return _compute_in_tiles(whole, args[0], TILE_TOKENS)
    return whole(*args, **kwargs)


def _compute_in_tiles(whole: Callable[[Tensor], Tensor], states: Tensor, tile_tokens: int) -> Tensor:
    compute = partial(checkpoint, whole, use_reentrant=False) if torch.is_grad_enabled() else whole
    tiles = states.reshape(1, -1, states.shape[-1]).split(tile_tokens, 1)
    outputs: list[Any] = [compute(tile) for tile in tiles]
    return torch.cat(outputs, 1).view(*states.shape[:-1], -1)


def _is_verified(paths: FastPaths, module: nn.Module, whole: Callable[[Tensor], Tensor], states: Tensor) -> bool:
    """The check runs inside a pass, because only then does a sharded layer have its weights."""
    key = (PATH, type(module))
    if key not in paths.verified and paths.allows(PATH) and not states.is_meta:
        if reason := find_failure(partial(_compare_with_whole, module, whole, states)):
            paths.disable(PATH, f"{type(module).__name__}: {reason}")
        else:
            paths.enable(PATH)
            paths.verified[key] = True
    # The classes that have passed keep their tiles, because a recomputed layer must repeat its first computation.
    return states.is_meta or key in paths.verified


def _compare_with_whole(module: nn.Module, whole: Callable[[Tensor], Tensor], states: Tensor) -> None:
    """Raise unless two tiles give the module's own output, and its gradients for the input and the weights."""
    weights = [weight for weight in module.parameters() if weight.requires_grad]
    is_half = get_compute_dtype(states).itemsize < 4 or any(weight.dtype.itemsize < 4 for weight in module.parameters())

    def differentiate(compute: Callable[[Tensor], Tensor]) -> list[Tensor]:
        inputs = states[:1, :PROBE_TOKENS].detach().clone().requires_grad_()
        output = compute(inputs)
        direction = torch.randn(output.shape, generator=torch.Generator().manual_seed(0), device="cpu").to(output)
        return [output.detach(), *torch.autograd.grad(output, [inputs, *weights], direction, materialize_grads=True)]

    # The hooks hide these tensors from gradient checkpointing and from offloading.
    hooks = torch.autograd.graph.saved_tensors_hooks(Tensor.detach, lambda tensor: tensor)
    with probe_mode(module), torch.enable_grad(), hooks:
        expected = Expected.of(partial(differentiate, whole), is_half=is_half)
        expected.require(differentiate(partial(_compute_in_tiles, whole, tile_tokens=PROBE_TOKENS // 2)))

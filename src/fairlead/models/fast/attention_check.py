"""Runs flex or flash attention only after it has matched plain attention on the user's device, forward and backward."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial

import torch
from torch import Tensor

from fairlead.errors import describe_error
from fairlead.models.fast import gpu_attention, varlen
from fairlead.models.fast.fast_paths import MismatchError, require_same_gradients
from fairlead.models.fast.forest import Forest
from fairlead.utils.devices import is_out_of_memory

PATH = "compiled_attention"
Attend = Callable[..., Tensor]


@dataclass(frozen=True, slots=True)
class Variant:
    """The properties of an attention layer, other than the sequence length, that determine its kernel."""

    way: str
    num_heads: int
    num_key_heads: int
    head_dim: int
    dtype: torch.dtype
    scaling: float | None
    window: int | None
    softcap: float | None
    has_sinks: bool = False


def try_compiled(
    variant: Variant,
    states: tuple[Tensor, Tensor, Tensor],
    forest: Forest,
    plain: Attend,
    sinks: Tensor | None = None,
) -> Tensor | None:
    """Return the attention output [B, heads, T, D], or None if the caller must use SDPA from now on."""
    paths = forest.paths
    try:
        if variant not in paths.verified:
            paths.verified[variant] = verify(variant, states[0].device, plain)
            paths.enable(PATH)
        return run_kernel(variant, forest, paths.verified[variant], *states, sinks)
    except Exception as error:  # This includes a missing Triton or C compiler.
        if is_out_of_memory(error):
            raise
        paths.disable(PATH, describe_error(error))
        return None


def run_kernel(
    variant: Variant,
    forest: Forest,
    options: dict[str, int],
    query: Tensor,
    key: Tensor,
    value: Tensor,
    sinks: Tensor | None = None,
) -> Tensor:
    scaling = variant.scaling
    softcap = variant.softcap
    window = variant.window
    if variant.way == "flash":
        return varlen.attend(query, key, value, forest.varlen, scaling, window)
    return gpu_attention.flex(
        query, key, value, forest.blocks(window), scaling=scaling, softcap=softcap, options=options, sinks=sinks
    )


def verify(variant: Variant, device: torch.device, plain: Attend) -> dict[str, int]:
    """Return the kernel options with which the variant matches ``plain``. Raises MismatchError if there are none."""
    if variant.way == "flash" and variant.window:  # This kernel takes the window at run time and counts tokens.
        variant = replace(variant, window=min(variant.window, 64))
    forest = build_forest(variant.window, device)
    groups = variant.num_heads // variant.num_key_heads

    def attend_plainly(query: Tensor, key: Tensor, value: Tensor, sinks: Tensor | None = None) -> Tensor:
        key = key.repeat_interleave(groups, 1)
        value = value.repeat_interleave(groups, 1)
        return plain(query, key, value, forest.dense(variant.window), 0.0, variant.scaling, variant.softcap, sinks)

    generator = torch.Generator().manual_seed(0)
    length = forest.previous.shape[1]
    states = [
        torch.randn(1, length, heads, variant.head_dim, generator=generator).to(device, variant.dtype).transpose(1, 2)
        for heads in (variant.num_heads, variant.num_key_heads, variant.num_key_heads)
    ]
    if variant.has_sinks:  # The largest of these outweigh all keys together.
        states.append(torch.linspace(0, 8, variant.num_heads).to(device, variant.dtype))
    options = gpu_attention.find_fitting_options(
        lambda options: require_same_gradients(partial(run_kernel, variant, forest, options), attend_plainly, states)
    )
    if options is None:
        raise MismatchError(f"no kernel for a head size of {variant.head_dim} fits the shared memory of {device}")
    return options


def build_forest(window: int | None, device: torch.device) -> Forest:
    """Return a row with a prompt of 140 tokens, responses of 120 and 20, and a separate text of 20.

    It has full, partial and empty blocks. Positions are spread out so that even a long window hides some tokens.
    """
    previous = torch.arange(-1, 299)
    previous[260] = 139
    previous[280] = -1
    ends = torch.tensor([280] * 140 + [260] * 120 + [280] * 20 + [300] * 20)
    positions = torch.cat([torch.arange(260), torch.arange(140, 160), torch.arange(20)]) * max(1, (window or 0) // 64)
    return Forest(previous[None].to(device), ends[None].to(device), positions[None].to(device))

"""Attention over packed rows with flex attention and a block mask."""

from __future__ import annotations

import functools
from collections.abc import Callable, Mapping
from typing import Any

import torch
from torch import Tensor

from fairlead.ops.compilation import raise_graph_limit
from fairlead.utils import devices

MIN_HEAD_DIM = 16
"""The smallest head size for which flex attention has a kernel."""
BLOCK = 128
"""The block size of the flex attention mask, in tokens."""
KERNEL_OPTIONS: tuple[dict[str, int], ...] = (
    {},
    *(
        dict.fromkeys(("BLOCK_M", "BLOCK_N", "BLOCK_M1", "BLOCK_N1", "BLOCK_M2", "BLOCK_N2"), size) | {"num_stages": 1}
        for size in (32, 16)
    ),
)
"""The kernel options to try for flex attention: torch's defaults, then options that need less shared memory."""


def flex(
    query: Tensor,
    key: Tensor,
    value: Tensor,
    blocks: Any,
    *,
    scaling: float | None,
    softcap: float | None,
    options: Mapping[str, int] | None = None,
    sinks: Tensor | None = None,
) -> Tensor:
    """Run flex attention on ``query`` [B, heads, T, D] and ``key``, ``value`` [B, key heads, T, D].

    ``blocks`` comes from `build_block_mask`, and ``options`` is one of the `KERNEL_OPTIONS`. Returns [B, heads, T, D].
    """
    attend = _compiled() if devices.has_cuda_kernels(query.device) else _import_flex()
    attend = functools.partial(
        attend,
        query,
        key,
        value,
        score_mod=None if softcap is None else _make_softcap(softcap),
        block_mask=blocks,
        scale=scaling,
        enable_gqa=query.shape[1] != key.shape[1],
        # Below 128 tokens torch would choose its decoding kernel, which cannot be built for many grouped heads.
        kernel_options={"FORCE_USE_FLEX_ATTENTION": True, **(options or {})},
    )
    if sinks is None:
        return attend()

    # A sink takes its share of the softmax from all keys alike, so it only scales the output.
    output, logsumexp = _attend_with_logsumexp(attend)
    share_of_keys = (logsumexp - sinks[:, None]).sigmoid()
    return output * share_of_keys[..., None].to(output.dtype)


def _attend_with_logsumexp(attend: Callable[..., Any]) -> tuple[Tensor, Tensor]:
    """Return the output of flex attention, and the logsumexp [B, heads, T] of its scores."""
    from torch.nn.attention import flex_attention

    output, auxiliary = attend(return_aux=flex_attention.AuxRequest(lse=True))
    return output, auxiliary.lse


def has_flex(value: Tensor) -> bool:
    """Return whether flex attention has a kernel for the head size of ``value`` [..., D]."""
    return value.shape[-1] >= MIN_HEAD_DIM


def find_fitting_options(run: Callable[[dict[str, int]], object]) -> dict[str, int] | None:
    """Return the first of the `KERNEL_OPTIONS` with which ``run`` does not overflow the card's shared memory,
    if any.
    """
    for options in KERNEL_OPTIONS:
        try:
            run(options)
        except Exception as error:  # Triton raises it, and inductor or dynamo may wrap it.
            if not any(phrase in str(error) for phrase in ("out of resource", "No valid triton configs")):
                raise
        else:
            return options
    return None


@functools.cache
def find_kernel_options(width: int, dtype: torch.dtype, device: torch.device) -> dict[str, int] | None:
    """Return the fitting options for one unmasked head. Training uses `attention_check`, which has the real mask."""
    states = [torch.zeros(1, 1, BLOCK, width, dtype=dtype, device=device, requires_grad=True) for _ in range(3)]
    with torch.enable_grad():
        return find_fitting_options(lambda options: _compiled()(*states, kernel_options=options).sum().backward())


def build_block_mask(subtree_end: Tensor, position_ids: Tensor, window: int | None = None) -> Any:
    """Return the BlockMask for visible(i, j) = j <= i < subtree_end[j], limited to ``window`` positions.

    Padding attends to itself. The mask is built from the minimum and maximum of each block, which costs (T /
    BLOCK)^2 instead of the T^2 of `create_block_mask`. A block is partial if it may contain a visible pair, and full
    if all of its pairs are certain to be visible.
    """
    from torch.nn.attention.flex_attention import BlockMask

    rows, width = subtree_end.shape
    blocks = -(-width // BLOCK)

    def find_extremes(values: Tensor) -> tuple[Tensor, Tensor]:
        """Return the minimum and maximum [B, blocks] of each block. The last one is padded with its last value."""
        filled = torch.cat([values, values[:, -1:].expand(-1, blocks * BLOCK - width)], 1).view(rows, blocks, BLOCK)
        return filled.amin(2), filled.amax(2)

    first = torch.arange(blocks, device=subtree_end.device) * BLOCK
    last = (first + BLOCK).clamp(max=width) - 1
    ends_low, ends_high = find_extremes(subtree_end)
    is_causal = last[:, None] >= first
    diagonal = torch.eye(blocks, dtype=torch.bool, device=subtree_end.device)
    nonempty = is_causal & (first[:, None] < ends_high[:, None]) | diagonal
    full = (first[:, None] >= last) & (last[:, None] < ends_low[:, None])
    if window is not None:
        low, high = find_extremes(position_ids)
        nonempty &= (low[:, :, None] - high[:, None] < window) | diagonal
        full &= high[:, :, None] - low[:, None] < window
    partial = nonempty & ~full

    def visible(b: Tensor, h: Tensor, i: Tensor, j: Tensor) -> Tensor:
        is_visible = (j <= i) & (i < subtree_end[b, j])
        if window is not None:
            is_visible = is_visible & (position_ids[b, i] - position_ids[b, j] < window)  # Inductor cannot lower `&=`.
        return is_visible | (i == j)

    return BlockMask.from_kv_blocks(
        *_list_blocks(partial), *_list_blocks(full), BLOCK_SIZE=BLOCK, mask_mod=visible, seq_lengths=(width, width)
    )


def _list_blocks(blocks: Tensor) -> tuple[Tensor, Tensor]:
    """Convert booleans [B, Q, K] to the count [B, 1, Q] of selected key blocks and indices [B, 1, Q, K] that list
    them first.
    """
    order = blocks.to(torch.int8).argsort(dim=2, descending=True, stable=True)
    return blocks.sum(2, dtype=torch.int32)[:, None], order.to(torch.int32)[:, None].contiguous()


@functools.cache
def _make_softcap(softcap: float) -> Any:
    """Return the score modifier for a soft cap. It is cached, because each new function would be compiled again."""

    def capped(score: Tensor, b: Tensor, h: Tensor, i: Tensor, j: Tensor) -> Tensor:
        return softcap * torch.tanh(score / softcap)

    return capped


def _import_flex() -> Any:
    from torch.nn.attention.flex_attention import flex_attention

    return flex_attention


@functools.cache
def _compiled() -> Any:
    """Return compiled flex attention. Without compilation, it would materialise all scores."""
    raise_graph_limit()  # Beyond it, torch would silently stop fusing.
    return torch.compile(_import_flex())

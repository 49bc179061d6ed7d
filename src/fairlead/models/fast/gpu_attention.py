"""The GPU backends of packed attention: flex attention with a block mask, and variable-length flash attention."""

from __future__ import annotations

import functools
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional as F

from fairlead.utils import devices

MIN_HEAD_DIM = 16
"""The smallest head size for which flex attention has a kernel."""
MAX_FLASH_HEAD_DIM = 256
BLOCK = 128
"""The block size of the flex attention mask, in tokens."""
MAX_GRAPHS = 64
"""The maximum number of compiled flex attention graphs. Beyond the limit, which is 8 by default, torch stops fusing.

A run needs ten to twenty: with and without gradients, for each window, for one or several rows, for one or several
blocks, and for the first length of each.
"""
KERNEL_OPTIONS: tuple[dict[str, int], ...] = (
    {},
    *(
        dict.fromkeys(("BLOCK_M", "BLOCK_N", "BLOCK_M1", "BLOCK_N1", "BLOCK_M2", "BLOCK_N2"), size) | {"num_stages": 1}
        for size in (32, 16)
    ),
)
"""The kernel options to try for flex attention: torch's defaults, then options that need less shared memory."""


@dataclass(frozen=True, slots=True)
class Varlen:
    """Sequences of queries and keys in a flattened batch. The causal mask is aligned to the bottom right."""

    queries: Tensor
    """[N] The index of every token that is not padding, sequence by sequence."""
    keys: Tensor
    """[M] The key indices. A shared prompt appears once for each sequence that attends to it."""
    query_ends: Tensor
    """[S + 1] The cumulative sequence lengths in int32, starting at 0."""
    key_ends: Tensor
    longest: tuple[int, int]
    """The maximum number of queries and of keys in one sequence."""
    is_whole: bool = False
    """Whether the queries and keys are all tokens in their original order, so that no gather is needed."""

    @classmethod
    def of(cls, sequences: Sequence[tuple[tuple[int, int], Sequence[tuple[int, int]]]], device: torch.device) -> Varlen:
        """Build the indices from one pair per sequence: the span of its queries and the spans of its prefix."""
        queries = [range(*span) for span, _ in sequences]
        keys = [[t for visible in (*path, span) for t in range(*visible)] for span, path in sequences]
        indices = [torch.tensor([t for part in parts for t in part], device=device) for parts in (queries, keys)]
        sizes = [[len(part) for part in parts] for parts in (queries, keys)]
        ends = [F.pad(torch.tensor(s, dtype=torch.int32).cumsum(0, dtype=torch.int32), (1, 0)) for s in sizes]
        longest = (max(sizes[0], default=0), max(sizes[1], default=0))
        return cls(indices[0], indices[1], ends[0].to(device), ends[1].to(device), longest)

    @classmethod
    def separate(cls, previous: Tensor, subtree_end: Tensor) -> Varlen:
        """Build the indices for a batch without shared prefixes. Both arguments are [B, T]."""
        on_host = torch.stack([previous, subtree_end]).cpu().flatten(1)  # One transfer avoids several GPU syncs.
        tokens = on_host[1].nonzero()[:, 0]
        starts = (on_host[0][tokens] < 0).nonzero()[:, 0]
        ends = F.pad(starts, (0, 1), value=len(tokens)).to(torch.int32)
        longest = int(ends.diff().max()) if len(starts) else 0
        indices = tokens.to(previous.device)
        ends = ends.to(previous.device)
        return cls(indices, indices, ends, ends, (longest, longest), len(tokens) == previous.numel())


@functools.cache
def load_flash_function() -> Any | None:
    """Return the variable-length function of flash-attn 2, or None if it cannot be imported.

    flash-attn 4 uses the same package name, but does not provide this function.
    """
    try:
        from flash_attn import flash_attn_varlen_func  # pyright: ignore[reportMissingImports]
    except ImportError:
        return None
    return flash_attn_varlen_func


def flash(
    query: Tensor,
    key: Tensor,
    value: Tensor,
    plan: Varlen,
    *,
    dropout: float,
    scaling: float | None,
    window: int | None,
    softcap: float | None,
) -> Tensor:
    """Run flash-attn on ``query`` [B, heads, T, D] and ``key``, ``value`` [B, key heads, T, D].

    Returns [B, heads, T, D], with zeros at padding.
    """
    attend = load_flash_function()
    flat = [states.transpose(1, 2).flatten(0, 1) for states in (query, key, value)]
    assert attend is not None
    if not plan.is_whole:
        flat = [states[indices] for states, indices in zip(flat, (plan.queries, plan.keys, plan.keys), strict=True)]
    output = attend(
        *flat,
        plan.query_ends,
        plan.key_ends,
        *plan.longest,
        dropout_p=dropout,
        softmax_scale=scaling,
        causal=True,
        window_size=(-1, -1) if window is None else (window - 1, 0),
        softcap=softcap or 0.0,
    )
    rows, heads, width, size = query.shape
    if not plan.is_whole:
        output = output.new_zeros(rows * width, heads, size).index_put((plan.queries,), output)
    return output.unflatten(0, (rows, width)).transpose(1, 2)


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

    if not hasattr(flex_attention, "AuxRequest"):  # It was added in torch 2.9.
        return attend(return_lse=True)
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
    from torch._dynamo import config

    config.cache_size_limit = max(config.cache_size_limit, MAX_GRAPHS)  # This name exists in all supported versions.
    return torch.compile(_import_flex())

"""Attention with soft caps and sinks, in torch's own operations. States have the shape [B, heads, T, D]."""

from __future__ import annotations

from functools import partial

import torch
from torch import Tensor
from torch.nn import functional as F

MAX_MASKED_PROMPT = 2048
SINK_FEATURES = 8
"""SDPA gets a sink as one more feature of each head. Its fused kernels need a multiple of this many."""


def attend(
    query: Tensor,
    key: Tensor,
    value: Tensor,
    mask: Tensor | None,
    dropout: float,
    scaling: float | None,
    softcap: float | None,
    sinks: Tensor | None = None,
    causal: bool = False,
) -> Tensor:
    """Compute attention with SDPA wherever that is possible."""
    if softcap is None and sinks is not None:
        return _attend_with_sinks(query, key, value, mask, dropout, scaling, sinks, causal=causal)
    if softcap is None:
        return F.scaled_dot_product_attention(
            query, key, value, attn_mask=mask, is_causal=causal, dropout_p=dropout, scale=scaling
        )
    if causal:
        mask = torch.ones(query.shape[2], key.shape[2], dtype=torch.bool, device=query.device).tril()
    return explicit_attention(query, key, value, mask, dropout, scaling, softcap, sinks)


def _attend_with_sinks(
    query: Tensor,
    key: Tensor,
    value: Tensor,
    mask: Tensor | None,
    dropout: float,
    scaling: float | None,
    sinks: Tensor,
    *,
    causal: bool,
) -> Tensor:
    """Compute attention with ``sinks`` [heads] in SDPA, which does not store the scores.

    The sink is a first token whose value is zero. Its score comes from an added feature, which is 1 in every query
    and 0 in every other key.
    """
    width = query.shape[3]
    scale: float = width**-0.5 if scaling is None else scaling
    num_added_queries = int(causal)  # SDPA's causal mask needs as many queries as keys.

    query = F.pad(query, (0, SINK_FEATURES, num_added_queries, 0), value=1.0)
    value = F.pad(value, (0, SINK_FEATURES, 1, 0))
    key = F.pad(key, (0, SINK_FEATURES, 1, 0))
    key[:, :, 0, width] = sinks / scale
    if mask is not None:
        mask = F.pad(mask, (1, 0), value=True)

    output = attend(query, key, value, mask, dropout, scale, None, causal=causal)
    return output[:, :, num_added_queries:, :-SINK_FEATURES]


def explicit_attention(
    query: Tensor,
    key: Tensor,
    value: Tensor,
    mask: Tensor | None,
    dropout: float,
    scaling: float | None,
    softcap: float | None,
    sinks: Tensor | None = None,
) -> Tensor:
    """Compute attention from the full score matrix, with the softmax in at least fp32. SDPA cannot apply a soft cap."""
    scores = query @ key.transpose(2, 3) * (query.shape[-1] ** -0.5 if scaling is None else scaling)
    if softcap is not None:
        scores = (scores / softcap).tanh() * softcap
    if mask is not None:
        scores = scores.masked_fill(~mask, -torch.inf)
    if sinks is not None:  # If `decode` has folded grouped heads into the queries, each query has its own sink.
        scores = torch.cat([scores, sinks.view(scores.shape[1], -1, 1).expand(*scores.shape[:3], 1)], 3)
    weights = scores.softmax(-1, dtype=torch.promote_types(scores.dtype, torch.float32)).to(value.dtype)
    if sinks is not None:
        weights = weights[..., :-1]
    return F.dropout(weights, dropout) @ value


def build_prompt_mask(num_prompts: int, length: int, device: torch.device) -> Tensor:
    """Return the mask with which `decode` reads prompts from their beginning.

    The mask of a long prompt would be larger than its keys and values, so a single element stands for it.
    """
    if length > MAX_MASKED_PROMPT:
        return torch.ones(1, 1, 1, 1, dtype=torch.bool, device=device)
    return _build_causal_mask(length, device).expand(num_prompts, 1, -1, -1)


def _build_causal_mask(length: int, device: torch.device) -> Tensor:
    positions = torch.arange(length, device=device)
    return positions[:, None] >= positions


def decode(
    query: Tensor,
    key: Tensor,
    value: Tensor,
    mask: Tensor | None,
    scaling: float | None,
    window: int | None,
    softcap: float | None,
    sinks: Tensor | None = None,
) -> Tensor:
    """Attend to a KV cache that ends with the query tokens. The ``window`` counts back from the last key.

    Returns [B, heads, T, D].
    """
    rows, heads, tokens, width = query.shape
    is_causal = tokens > 1 and mask is not None and mask.numel() == 1  # See `build_prompt_mask`.
    if is_causal:
        is_causal = window is None or tokens <= window
        mask = None if is_causal else _build_causal_mask(tokens, key.device)

    if window is not None and mask is not None and key.shape[2] > window:
        if tokens == 1:
            key = key[:, :, -window:]
            value = value[:, :, -window:]
            mask = mask[..., -window:]
        else:
            ages = torch.arange(key.shape[2] - 1, -1, -1, device=key.device)
            mask = mask & (ages[None] - ages[-tokens:, None] < window)
    groups = heads // key.shape[1]
    compute = partial(attend, causal=is_causal)
    if tokens == 1:  # Treating grouped heads as several queries of one head avoids repeating the keys.
        query = query.reshape(rows, key.shape[1], groups, width)
        if sinks is not None:  # SDPA would need a copy of the cache, whereas the scores of one token are small.
            compute = explicit_attention
    elif groups > 1:
        key = key.repeat_interleave(groups, 1)
        value = value.repeat_interleave(groups, 1)
    return compute(query, key, value, mask, 0.0, scaling, softcap, sinks).reshape(rows, heads, tokens, -1)

"""The computation of a Llama-style layer for one token per row."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

import torch
from torch import Tensor

from fairlead.models.fast.kernels import apply_rotary

Function = Callable[[Tensor], Tensor]
Attend = Callable[[Tensor, Tensor, Tensor], Tensor]
"""Maps the new tokens' queries, keys and values [R, heads, 1, D] to the attention output."""


class LayerParts(NamedTuple):
    attention_norm: Function
    qkv: Function
    query_norm: Function | None
    key_norm: Function | None
    out: Function
    mlp_norm: Function
    gate_up: Function
    activation: Function
    down: Function
    num_heads: int
    num_key_heads: int
    scaling: float


def compute_layer(parts: LayerParts, states: Tensor, cos: Tensor, sin: Tensor, attend: Attend) -> Tensor:
    """Return the layer's output for ``states`` [R, H], given the rotary tables [R, 1, D]."""
    rows = states.shape[0]
    sizes = [parts.num_heads, parts.num_key_heads, parts.num_key_heads]
    heads = parts.qkv(parts.attention_norm(states)).view(rows, sum(sizes), 1, -1)
    query, key, value = heads.split(sizes, 1)
    queries_and_keys = heads[:, : -sizes[2]]
    if parts.query_norm is not None and parts.key_norm is not None:
        queries_and_keys = torch.cat((parts.query_norm(query), parts.key_norm(key)), 1)
    query, key = apply_rotary(queries_and_keys, cos[:, None], sin[:, None]).to(heads.dtype).split(sizes[:2], 1)
    states = states + parts.out(attend(query, key, value).reshape(rows, -1))
    gate, up = parts.gate_up(parts.mlp_norm(states)).chunk(2, -1)
    return states + parts.down(parts.activation(gate).mul_(up))

"""The computation of a Llama-style layer for one token per row, as a function that `torch.compile` can take whole.

On a CPU, the compiled function fuses the norms, the rotary embedding, attention and the activation. All layers share
its code. Matmuls stay opaque to the compiler, so they keep their packed or quantised weights.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple
from weakref import WeakValueDictionary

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


def compute_cached_layer(
    parts: LayerParts, states: Tensor, cos: Tensor, sin: Tensor, cache: Tensor, places: Tensor, mask: Tensor
) -> Tensor:
    """Compute a layer with attention over ``cache`` [2, slots, key heads, capacity, D]. This is what is compiled.

    The new keys and values are written to the flat indices ``places`` [R * key heads], and the additive ``mask``
    [R, T] selects among the first T positions.
    """

    def attend(query: Tensor, key: Tensor, value: Tensor) -> Tensor:
        rows, length = mask.shape
        size = cache.shape[-1]
        cache.view(2, -1, size).index_copy_(1, places, torch.stack([key, value]).view(2, -1, size))
        keys, values = cache[:, :rows, :, None, :length].unbind()
        queries = query.reshape(rows, parts.num_key_heads, -1, 1, size)
        # The compiler turns these products and sums into loops, which beat matmuls of a few rows.
        scores = (queries * keys).sum(-1) * parts.scaling + mask[:, None, None]
        return (scores.softmax(-1)[..., None] * values).sum(3)

    return compute_layer(parts, states, cos, sin, attend)


@functools.cache
def get_compiled_layer() -> Callable[..., Tensor]:
    return torch.compile(compute_cached_layer, fullgraph=True, dynamic=False)


_MATMULS: WeakValueDictionary[int, Function] = WeakValueDictionary()
_LIBRARY: Any = torch.library.Library("fairlead", "FRAGMENT")
_LIBRARY.define("matmul(Tensor handle, int width, Tensor states) -> Tensor")
_LIBRARY.impl("matmul", lambda handle, _, states: _MATMULS[int(handle)](states).contiguous(), "CPU")
_LIBRARY.impl("matmul", lambda _, width, states: states.new_empty(states.shape[0], width), "Meta")


def make_opaque(matmul: Function, width: int) -> Function:
    """Wrap a matmul with ``width`` outputs in an operator. The caller must keep a reference to ``matmul``.

    The handle is a tensor, because the compiler would generate separate code for each value of an integer.
    """
    _MATMULS[id(matmul)] = matmul
    return partial(_call_matmul, torch.tensor(id(matmul), device="cpu"), width)


def _call_matmul(handle: Tensor, width: int, states: Tensor) -> Tensor:
    operators: Any = torch.ops.fairlead
    return operators.matmul(handle, width, states)

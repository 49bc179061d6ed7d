"""Attention over packed rows with the variable-length flash kernel inside torch."""

from __future__ import annotations

import inspect
from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor
from torch.nn.attention.varlen import varlen_attn

from fairlead.utils import devices

MAX_HEAD_DIM = 256
HEAD_DIM_MULTIPLE = 8
GROUPED_HEADS: dict[str, Any] = (
    {"enable_gqa": True} if "enable_gqa" in inspect.signature(varlen_attn).parameters else {}
)
"""Newer versions of torch accept fewer key heads than query heads only with this argument."""

Span = tuple[int, int]


class Varlen(NamedTuple):
    """Consecutive sequences that cover a flattened batch. The last query of a sequence is its last key."""

    query_ends: Tensor
    """[S + 1] The cumulative numbers of queries in int32, starting at 0."""
    key_ends: Tensor
    keys: Tensor
    """[M] The token of each key. A shared prompt appears once for each sequence that attends to it."""
    is_used: Tensor
    """[M] Whether a key belongs to a sequence. The others only pad ``keys``."""
    longest: int
    """An upper bound on the keys of one sequence."""

    @classmethod
    def of(cls, sequences: Sequence[Sequence[Span]]) -> Varlen:
        """Build the indices in host memory, from the spans of each sequence's keys. The last span is its queries."""
        keys = np.concatenate([np.arange(*span) for spans in sequences for span in spans])
        num_queries = [spans[-1][1] - spans[-1][0] for spans in sequences]
        num_keys = [sum(end - start for start, end in spans) for spans in sequences]
        return cls(
            query_ends=torch.from_numpy(np.cumsum([0, *num_queries], dtype=np.int32)),
            key_ends=torch.from_numpy(np.cumsum([0, *num_keys], dtype=np.int32)),
            keys=torch.from_numpy(keys),
            is_used=torch.ones(len(keys), dtype=torch.bool, device="cpu"),
            longest=max(num_keys),
        )

    @property
    def tensors(self) -> tuple[Tensor, Tensor, Tensor, Tensor]:
        return self.query_ends, self.key_ends, self.keys, self.is_used

    def to(self, device: torch.device) -> Varlen:
        query_ends, key_ends, keys, is_used = (devices.send(tensor, device) for tensor in self.tensors)
        return Varlen(query_ends, key_ends, keys, is_used, self.longest)

    def pad(self, *, num_sequences: int, num_keys: int, longest: int) -> Varlen:
        """Add empty sequences and unused keys, which change no result."""
        query_ends, key_ends = (
            torch.cat([ends, ends[-1:].expand(num_sequences + 1 - len(ends))])
            for ends in (self.query_ends, self.key_ends)
        )
        # Unused keys are spread over the tokens, because a GPU would add their gradients to one token in turns.
        places = torch.arange(num_keys)
        keys = torch.cat([self.keys, places[len(self.keys) :] % self.query_ends[-1]])
        return Varlen(query_ends, key_ends, keys, places < len(self.keys), longest)


def supports(value: Tensor, *, dropout: float, softcap: float | None, has_sinks: bool) -> bool:
    """Return whether the kernel can compute an attention layer with these values [..., D]."""
    head_dim = value.shape[-1]
    fits = head_dim <= MAX_HEAD_DIM and head_dim % HEAD_DIM_MULTIPLE == 0
    return fits and value.dtype in (torch.float16, torch.bfloat16) and not (dropout or softcap or has_sinks)


def attend(
    query: Tensor, key: Tensor, value: Tensor, plan: Varlen, scaling: float | None, window: int | None
) -> Tensor:
    """Return the attention [B, heads, T, D] of ``query`` to ``key`` and ``value`` [B, key heads, T, D]."""
    queries, keys, values = (states.transpose(1, 2).flatten(0, 1) for states in (query, key, value))
    output: Any = varlen_attn(
        queries.contiguous(),
        _GatherKeys.apply(keys, plan.keys, plan.is_used),
        _GatherKeys.apply(values, plan.keys, plan.is_used),
        plan.query_ends,
        plan.key_ends,
        plan.longest,
        plan.longest,
        scale=scaling,
        window_size=(-1 if window is None else window - 1, 0),
        **GROUPED_HEADS,
    )
    return output.unflatten(0, (query.shape[0], query.shape[2])).transpose(1, 2)


class _GatherKeys(torch.autograd.Function):
    """Selects rows of ``states`` [T, heads, D], and adds up the gradients of a repeated row in float32."""

    @staticmethod
    def forward(ctx: Any, states: Tensor, indices: Tensor, is_used: Tensor) -> Tensor:
        ctx.save_for_backward(indices, is_used)
        ctx.shape = states.shape
        return states.index_select(0, indices)

    @staticmethod
    def backward(ctx: Any, gradient: Tensor) -> tuple[Tensor, None, None]:  # pyright: ignore[reportIncompatibleMethodOverride]
        indices, is_used = ctx.saved_tensors
        # The kernel does not write the gradients of unused keys, so they may be anything.
        used = torch.where(is_used[:, None, None], gradient, 0).float()
        return used.new_zeros(ctx.shape).index_add_(0, indices, used).to(gradient.dtype), None, None

"""A key-value cache that is allocated once for a batch. When a row finishes, the last row takes its place."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, cast

import torch
from torch import Tensor
from transformers.cache_utils import Cache, DynamicCache, DynamicLayer

from fairlead.models.precision import get_compute_dtype

Place = Callable[[Tensor], Tensor]
"""Maps the keys or values of the prompts to those of the rows [rows, heads, width, D], padded on the left."""


def get_key_span(used: int, step: int) -> slice:
    """Return the slice of the ``used`` keys, extended on the left by empty positions to a multiple of ``step``."""
    end = step - 1 + used
    return slice(end - -(-used // step) * step, end)


class PreallocatedLayer(DynamicLayer):
    """The keys and values [rows, heads, step - 1 + length, D] of one layer, updated in place."""

    def __init__(self, length: int, place: Place, step: int = 1) -> None:
        super().__init__()
        self._length = length
        self._place = place
        self._step = step
        self._rows = 0
        self._used = 0
        self._store: list[Tensor] = []

    def update(self, key_states: Tensor, value_states: Tensor, *_: Any, **__: Any) -> tuple[Tensor, Tensor]:
        # Under autocast, rotary embeddings widen the keys. Attention would then cast the whole cache for every token.
        dtype = get_compute_dtype(value_states)
        new_states = (key_states.to(dtype), value_states.to(dtype))
        if not self._store:  # This is the pass over the prompts, which attend only to themselves.
            for states in map(self._place, new_states):
                rows, heads, width, size = states.shape
                store = states.new_empty(rows, heads, self._step - 1 + self._length, size)
                before = self._step - 1
                store[:, :, :before] = 0  # These positions are masked, but uninitialised memory may contain NaN.
                store[:, :, before : before + width] = states
                self._store.append(store)
                self._rows = rows
                self._used = width
                self.is_initialized = True
            return new_states
        self._used += 1
        span = get_key_span(self._used, self._step)
        for store, states in zip(self._store, new_states, strict=True):
            store[: self._rows, :, span.stop - 1] = states[:, :, 0]
        self.keys, self.values = (store[: self._rows, :, span] for store in self._store)
        return self.keys, self.values

    def move(self, sources: Tensor, targets: Tensor, rows: int) -> None:
        """Copy the rows ``sources`` over the rows ``targets``, and keep the first ``rows`` rows."""
        self._rows = rows
        for store in self._store:
            store[targets] = store[sources]

    def get_seq_length(self) -> int:
        return self._used


class PreallocatedCache(Cache):
    def batch_select_indices(self, indices: Tensor) -> None:
        """Make row ``indices[i]`` the new row i.

        Only rows that change are copied. With an order from `order_remaining_rows` these are few, and no
        source is overwritten.
        """
        targets = (indices != torch.arange(len(indices), device=indices.device)).nonzero()[:, 0]
        sources = indices[targets]
        for layer in self.layers:
            layer.move(sources, targets, len(indices))  # pyright: ignore[reportAttributeAccessIssue]


class _OwnCache(DynamicCache):
    """The model's own cache layers, with keys and values in the dtype in which attention reads them."""

    def update(self, key_states: Tensor, value_states: Tensor, *args: Any, **kwargs: Any) -> tuple[Tensor, Tensor]:
        dtype = get_compute_dtype(value_states)
        return super().update(key_states.to(dtype), value_states.to(dtype), *args, **kwargs)

    def batch_select_indices(self, indices: Tensor) -> None:
        self.reorder_cache(cast(Any, indices))  # The layers of hybrid models implement only this method.


def create_decoding_cache(network: Any, length: int, place: Place | None, step: int = 1) -> Any:
    """Return a preallocated cache if ``place`` is given, and otherwise the model's own kind of cache.

    The preallocated cache needs Fairlead's attention, which receives a multiple of ``step`` keys.
    """
    if place is None:
        return _OwnCache(config=network.config)
    return PreallocatedCache(
        [PreallocatedLayer(length, place, step) for _ in range(network.config.get_text_config().num_hidden_layers)]
    )


def order_remaining_rows(done: Tensor) -> Tensor:
    """Return the indices of the rows that are not ``done`` [R], ordered so that as few as possible have to move."""
    num_remaining = len(done) - int(done.sum())
    order = torch.arange(num_remaining, device=done.device)
    order[done[:num_remaining]] = (~done[num_remaining:]).nonzero()[:, 0] + num_remaining
    return order

"""A cache whose rows, called slots, are reused by one response after another.

Every row starts at position 0 of its slot and has its own length. The recurrent layers of a hybrid model have a state
of a fixed size per slot instead.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Sequence
from typing import Any

from torch import Tensor
from torch.utils._pytree import tree_leaves, tree_map_only

from fairlead.models.precision import get_compute_dtype

STATE_NAMES = ("conv_states", "recurrent_states")
"""The attributes in which a layer of transformers' cache keeps its states. It updates them in place."""
CLEARED_MULTIPLE = 32


class SlotCache:
    """The keys, values and recurrent states of ``num_slots`` rows of up to ``capacity`` tokens.

    Layers may differ in their heads, so each is allocated when a prompt first reaches it.
    """

    def __init__(self, num_slots: int, capacity: int) -> None:
        self.num_slots = num_slots
        self.capacity = capacity
        self._cleared = 0
        self.layers: dict[int, Tensor] = {}
        """The states [2, slots, key heads, capacity, D] of each layer that computes keys of its own."""
        self._halves: dict[int, Sequence[Tensor]] = {}
        self.sources: dict[int, int] = {}
        """For a layer that reuses keys and values, as in Gemma 4, the layer that computes them."""
        self.recurrent: Any = None
        """A cache of transformers that has only the states of the recurrent layers, with a row per slot."""
        self.suits_flash = True
        """Whether the flash kernel supports the attention of every layer."""

    @property
    def key_bytes(self) -> int:
        return sum(states.nbytes for states in self.layers.values())

    @property
    def state_bytes(self) -> int:
        return sum(states.nbytes for states in _list_states(self.recurrent))

    def get_layer(self, layer: int) -> Sequence[Tensor]:
        """Return the keys and the values that a layer reads."""
        return self._halves[self.sources.get(layer, layer)]

    def get_recurrent(self, num_rows: int) -> Any:
        """Return a cache of transformers whose states are views of the first slots."""
        return _map_states(self.recurrent, lambda states: states[:num_rows])

    def write(self, layer: int, keys: Tensor, values: Tensor) -> None:
        """Store the keys and values [rows, key heads, T, D] of prompts in the first slots."""
        rows, heads, length, size = values.shape
        self.clear_up_to(length)
        if layer not in self.layers:
            # Despite autocast, the quantised layers of a float32 model return float32.
            shape = (2, self.num_slots, heads, self.capacity, size)
            self.layers[layer] = values.new_empty(shape, dtype=get_compute_dtype(values))
            self.layers[layer][..., : self._cleared, :] = 0
            self._halves[layer] = self.layers[layer].unbind()

        self.layers[layer][0, :rows, :, :length] = keys
        self.layers[layer][1, :rows, :, :length] = values

    def write_recurrent(self, cache: Any, rows: Tensor) -> None:
        """Store these ``rows`` of a cache of transformers in the first slots."""
        if self.recurrent is None:
            self.recurrent = _map_states(cache, lambda states: states.new_zeros(self.num_slots, *states.shape[1:]))
        for target, states in zip(_list_states(self.recurrent), _list_states(cache), strict=True):
            target[: len(rows)] = states[rows]

    def get_row(self, slot: int, length: int) -> list[Tensor]:
        """Return a view [2, key heads, length, D] of a slot for each of the `layers`."""
        return [states[:, slot, :, :length] for states in self.layers.values()]

    def set_row(self, slot: int, row: Sequence[Tensor]) -> None:
        length = row[0].shape[2]
        self.clear_up_to(length)
        for target, states in zip(self.get_row(slot, length), row, strict=True):
            target.copy_(states)

    def copy_rows(self, targets: Tensor, source: SlotCache, slots: Tensor, length: int) -> None:
        """Copy the first ``length`` tokens of some ``slots`` of ``source``, which may be this cache."""
        self.clear_up_to(length)
        for layer, states in self.layers.items():
            states[:, targets, :, :length] = source.layers[layer][:, slots, :, :length]
        for target, states in zip(_list_states(self.recurrent), _list_states(source.recurrent), strict=True):
            target[targets] = states[slots]

    def clear_up_to(self, length: int) -> None:
        """Initialise the positions before ``length``: a masked NaN would still spoil the result of attention.

        Later positions stay untouched, so on a CPU they take no memory until a response reaches them.
        """
        if length > self._cleared:
            end = min(self.capacity, round_up(length, CLEARED_MULTIPLE))
            for states in self.layers.values():
                states[..., self._cleared : end, :] = 0
            self._cleared = end

    def reset(self) -> None:
        """Forget all rows, but keep the memory."""
        self._cleared = 0
        for states in _list_states(self.recurrent):
            states.zero_()


def _list_states(cache: Any) -> list[Tensor]:
    layers = () if cache is None else cache.layers
    leaves = tree_leaves([getattr(layer, name, None) for layer in layers for name in STATE_NAMES])
    return [leaf for leaf in leaves if isinstance(leaf, Tensor)]


def _map_states(cache: Any, function: Callable[[Tensor], Tensor]) -> Any:
    cache = copy.copy(cache)
    cache.layers = [copy.copy(layer) for layer in cache.layers]
    for layer in cache.layers:
        for name in vars(layer).keys() & STATE_NAMES:
            setattr(layer, name, tree_map_only(Tensor, function, getattr(layer, name)))
    return cache


def round_up(number: int, multiple: int) -> int:
    return -(-number // multiple) * multiple

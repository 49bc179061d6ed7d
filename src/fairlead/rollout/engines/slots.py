"""A key-value cache whose rows, called slots, are reused by one response after another.

Every row starts at position 0 of its slot and has its own length. The model reaches the cache through the
``cache_attention`` argument of Fairlead's attention, so transformers' cache classes are not involved.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from weakref import ref

import torch
from torch import Tensor

from fairlead.models.fast.fast_paths import MismatchError
from fairlead.models.precision import get_compute_dtype
from fairlead.ops.attention import decode
from fairlead.utils import devices

BAND = 8
"""On a CPU, attention is bound by reading keys, so each band of this many slots reads only up to its longest row."""
MIN_SAVED_BYTES = 1 << 19
"""A band gets its own attention call only if that saves reading this much per layer."""


class SlotCache:
    """The keys and values of ``num_slots`` rows of up to ``capacity`` tokens.

    Layers may differ in their heads, so each is allocated when a prompt first reaches it, whatever ``num_layers`` is.
    """

    def __init__(self, num_layers: int, num_slots: int, capacity: int) -> None:
        self.num_slots = num_slots
        self.capacity = capacity
        self._cleared = 0
        self.layers: dict[int, Tensor] = {}
        """The states [2, slots, key heads, capacity, D] of each layer that computes keys of its own."""
        self.sources: dict[int, int] = {}
        """For a layer that reuses keys and values, as in Gemma 4, the layer that computes them."""

    @property
    def states(self) -> Tensor:
        """A copy of all `layers` as one tensor. They must have the same shape."""
        return torch.stack(list(self.layers.values()))

    @property
    def num_bytes(self) -> int:
        return sum(states.nbytes for states in self.layers.values())

    @property
    def token_bytes(self) -> int:
        """The mean size of one token's keys and values in one layer."""
        return self.num_bytes // (len(self.layers) * self.num_slots * self.capacity)

    def get_layer(self, layer: int) -> Tensor:
        return self.layers[self.sources.get(layer, layer)]

    def write(self, layer: int, keys: Tensor, values: Tensor) -> None:
        """Store the keys and values [rows, key heads, T, D] of prompts in the first slots."""
        rows, heads, length, size = values.shape
        self.clear_up_to(length)
        if layer not in self.layers:
            # Despite autocast, the quantised layers of a float32 model return float32.
            shape = (2, self.num_slots, heads, self.capacity, size)
            self.layers[layer] = values.new_empty(shape, dtype=get_compute_dtype(values))
            self.layers[layer][..., : self._cleared, :] = 0

        self.layers[layer][0, :rows, :, :length] = keys
        self.layers[layer][1, :rows, :, :length] = values

    def get_row(self, slot: int, length: int) -> list[Tensor]:
        """Return a view [2, key heads, length, D] of a slot for each of the `layers`."""
        return [states[:, slot, :, :length] for states in self.layers.values()]

    def set_row(self, slot: int, row: Sequence[Tensor]) -> None:
        length = row[0].shape[2]
        self.clear_up_to(length)
        for target, states in zip(self.get_row(slot, length), row, strict=True):
            target.copy_(states)

    def copy_row(self, slot: int, source: SlotCache, source_slot: int, length: int) -> None:
        """Copy the first ``length`` tokens of a slot of ``source``, which may be this cache."""
        self.set_row(slot, source.get_row(source_slot, length))

    def clear_up_to(self, length: int) -> None:
        """Initialise the positions before ``length``: a masked NaN would still spoil the result of attention.

        Later positions stay untouched, so on a CPU they take no memory until a response reaches them.
        """
        if length > self._cleared:
            end = min(self.capacity, round_up(length, 32))
            for states in self.layers.values():
                states[..., self._cleared : end, :] = 0
            self._cleared = end

    def reset(self) -> None:
        """Forget all rows, but keep the memory."""
        self._cleared = 0


@dataclass(frozen=True, slots=True)
class PromptWriter:
    """Stores the keys and values of prompts while the model computes them. ``to_rows`` arranges them by slot."""

    cache: SlotCache
    to_rows: Callable[[Tensor], Tensor]
    _written: dict[int, tuple[ref[Tensor], ref[Tensor]]] = field(default_factory=lambda: {})
    """Weak references to the keys and values of each layer so far."""

    def __call__(self, layer: int, query: Tensor, key: Tensor, value: Tensor, *_: object) -> None:
        if layer in self._written:
            raise MismatchError(f"layer {layer} computes attention more than once")

        for earlier, (earlier_key, earlier_value) in self._written.items():
            if earlier_key() is key and earlier_value() is value:
                self.cache.sources[layer] = earlier
                break
        else:
            self.cache.write(layer, self.to_rows(key), self.to_rows(value))
        self._written[layer] = (ref(key), ref(value))


@dataclass(frozen=True, slots=True)
class Extension:
    """Appends several tokens to some slots, and computes their attention. The input is one row with all new tokens."""

    cache: SlotCache
    spans: Sequence[tuple[int, int, int]]
    """Each slot, with its number of tokens before and afterwards."""

    def __call__(
        self,
        layer: int,
        query: Tensor,
        key: Tensor,
        value: Tensor,
        scaling: float | None,
        window: int | None,
        softcap: float | None,
        sinks: Tensor | None = None,
    ) -> Tensor:
        sizes = [end - start for _, start, end in self.spans]
        outputs = list[Tensor]()
        parts = zip(*(states.split(sizes, 2) for states in (query, key, value)), strict=True)
        for (slot, start, end), (new_queries, new_keys, new_values) in zip(self.spans, parts, strict=True):
            keys, values = self.cache.get_layer(layer)[:, slot : slot + 1, :, :end]
            keys[:, :, start:] = new_keys
            values[:, :, start:] = new_values
            positions = torch.arange(end, device=query.device)
            mask = (positions[start:, None] >= positions)[None, None]
            outputs.append(decode(new_queries, keys, values, mask, scaling, window, softcap, sinks))
        return torch.cat(outputs, 2)


@dataclass(frozen=True, slots=True)
class Band:
    """Slots that share an attention call, with bounds on their number of tokens, including the new one."""

    rows: slice
    shortest: int
    longest: int


class DecodingStep:
    """Appends one token to each of the first slots, and computes its attention. It never waits for the device.

    Args:
        positions: [R] the position of each new token, on the device. The cache must be cleared up to the bands.
        is_compiled: ignored, and accepted for older programs.
    """

    def __init__(
        self, cache: SlotCache, positions: Tensor, bands: Sequence[Band], *, is_compiled: bool = False
    ) -> None:
        self._cache = cache
        self._positions = positions
        self._bands = bands
        self._places: dict[int, Tensor] = {}
        self._ages = positions[:, None] - torch.arange(max(band.longest for band in bands), device=positions.device)
        self._plans: dict[tuple[int | None, bool], list[tuple[slice, slice, Tensor]]] = {}

    def get_compiled_inputs(self, layer: int, window: int | None) -> None:
        """Tell older programs that no layer runs compiled."""

    def __call__(
        self,
        layer: int,
        query: Tensor,
        key: Tensor,
        value: Tensor,
        scaling: float | None,
        window: int | None,
        softcap: float | None,
        sinks: Tensor | None = None,
    ) -> Tensor:
        """Return the attention output [R, heads, 1, D] for the new tokens."""
        keys, values = self._cache.get_layer(layer).unbind()
        if layer not in self._cache.sources:
            self._append(keys, key)
            self._append(values, value)

        uses_sdpa = softcap is None and sinks is None
        outputs = [
            decode(query[rows], keys[rows, :, span], values[rows, :, span], mask, scaling, None, softcap, sinks)
            for rows, span, mask in self._plan(window, is_additive=uses_sdpa)
        ]
        return torch.cat(outputs) if len(outputs) > 1 else outputs[0]

    def _append(self, cached: Tensor, new: Tensor) -> None:
        _, num_heads, _, size = cached.shape
        places = self._get_places(num_heads)
        new = new.to(cached.dtype).reshape(-1, size)
        if devices.has_slow_index_copy(cached.device):
            cached.view(-1, size)[places] = new
        else:
            cached.view(-1, size).index_copy_(0, places, new)

    def _get_places(self, num_heads: int) -> Tensor:
        """Return the indices [R * key heads] of the new tokens in a layer's flattened keys."""
        if num_heads not in self._places:
            positions = self._positions
            heads = torch.arange(len(positions) * num_heads, device=positions.device).view(-1, num_heads)
            self._places[num_heads] = (heads * self._cache.capacity + positions[:, None]).flatten()
        return self._places[num_heads]

    def _plan(self, window: int | None, *, is_additive: bool) -> list[tuple[slice, slice, Tensor]]:
        """Return the rows, the key positions and the mask of each attention call. All layers of a kind share them."""
        if (window, is_additive) not in self._plans:
            mask = self._build_mask(window, is_additive=is_additive)
            plan = list[tuple[slice, slice, Tensor]]()
            for band in self._bands:
                span = slice(0 if window is None else max(0, band.shortest - window), band.longest)
                plan.append((band.rows, span, mask[band.rows, None, None, span]))
            self._plans[window, is_additive] = plan
        return self._plans[window, is_additive]

    def _build_mask(self, window: int | None, *, is_additive: bool) -> Tensor:
        mask = (self._ages >= 0) if window is None else (self._ages >= 0) & (self._ages < window)
        if not is_additive:
            return mask
        # SDPA would otherwise convert the mask in every layer.
        states = next(iter(self._cache.layers.values()))
        return states.new_zeros(mask.shape).masked_fill_(~mask, -torch.inf)


def plan_bands(lengths: Sequence[int], token_bytes: int) -> list[Band]:
    """Split rows, which are roughly sorted from long to short, into the groups that share an attention call."""
    starts = [0]
    for start in range(BAND, len(lengths), BAND):
        saved_tokens = (max(lengths[starts[-1] : start]) - max(lengths[start:])) * (len(lengths) - start)
        if saved_tokens * token_bytes >= MIN_SAVED_BYTES:
            starts.append(start)
    groups = map(slice, starts, [*starts[1:], len(lengths)])
    return [Band(rows, min(lengths[rows]), max(lengths[rows])) for rows in groups]


def assign_slots(slots: Sequence[int | None], band: int) -> list[int]:
    """Return a slot for each row, so that the first ``band`` rows fill the first band, and so on.

    ``slots`` are the current slots, with None for a new row. A row that is already in its band does not move.
    """
    targets: list[int] = []
    for start in range(0, len(slots), band):
        members = slots[start : start + band]
        places = range(start, start + len(members))
        free = iter(sorted(set(places).difference(members)))
        targets += [slot if slot is not None and slot in places else next(free) for slot in members]
    return targets


def round_up(number: int, multiple: int) -> int:
    return -(-number // multiple) * multiple

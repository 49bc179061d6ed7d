"""The objects through which a model reads and writes a `SlotCache`.

One of them is the ``cache_attention`` argument of each pass. Fairlead's attention calls it, and a recurrent layer calls
its method ``mix``.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any
from weakref import ref

import numpy as np
import torch
from torch import Tensor

from fairlead.models.fast import varlen
from fairlead.models.fast.fast_paths import MismatchError
from fairlead.models.fast.recurrent import Layout, Mixer
from fairlead.models.precision import get_compute_dtype
from fairlead.ops.attention import decode
from fairlead.rollout.sampling.slots import SlotCache
from fairlead.utils import devices


class PromptWriter:
    """Stores the keys, values and recurrent states of prompts while the model computes them.

    Args:
        places: the indices of each prompt's tokens in the flattened batch.
        owners: [rows] the prompt of each slot.
        rereads_last: whether the last token of each prompt will be read again, as the input of a step. A recurrent
            state then has to end before it.
    """

    def __init__(
        self, cache: SlotCache, config: Any, places: Sequence[np.ndarray], owners: Tensor, *, rereads_last: bool
    ) -> None:
        self._cache = cache
        self._config = config
        self._owners = owners
        width = max(map(len, places))
        padded = np.stack([np.pad(place, (0, width - len(place)), "edge") for place in places])
        self._slot_places = devices.send(torch.from_numpy(padded), owners.device)[owners]
        self._sequences = [place[:-1] for place in places] if rereads_last else places
        self._layout: Layout | None = None
        self._recurrent: Any = None
        self._written: dict[int, tuple[ref[Tensor], ref[Tensor]]] = {}
        """Weak references to the keys and values of each layer so far."""

    def __call__(self, layer: int, query: Tensor, key: Tensor, value: Tensor, *options: Any) -> None:
        if layer in self._written:
            raise MismatchError(f"layer {layer} computes attention more than once")

        _, _, softcap, sinks = options
        stored = value.new_empty(0, value.shape[3], dtype=get_compute_dtype(value))
        self._cache.suits_flash &= varlen.supports(stored, dropout=0, softcap=softcap, has_sinks=sinks is not None)

        for earlier, (earlier_key, earlier_value) in self._written.items():
            if earlier_key() is key and earlier_value() is value:
                self._cache.sources[layer] = earlier
                break
        else:
            self._cache.write(layer, self._arrange_by_slot(key), self._arrange_by_slot(value))
        self._written[layer] = (ref(key), ref(value))

    def _arrange_by_slot(self, states: Tensor) -> Tensor:
        return states.transpose(1, 2).flatten(0, 1)[self._slot_places].transpose(1, 2)

    def mix(self, mixer: Mixer, hidden: Tensor) -> Tensor:
        if self._layout is None:
            from transformers import DynamicCache

            self._layout = Layout.pad_left(self._sequences, hidden.shape[:2].numel(), hidden.device)
            self._recurrent = DynamicCache(config=self._config)
        return self._layout.mix(partial(mixer, cache=self._recurrent), hidden)

    def finish(self) -> None:
        if self._recurrent is not None:
            self._cache.write_recurrent(self._recurrent, self._owners)


@dataclass(frozen=True, slots=True)
class Extension:
    """Appends several tokens to some slots, and computes their attention. The input is one row with all new tokens."""

    cache: SlotCache
    spans: Sequence[tuple[int, int, int]]
    """Each slot, with its number of tokens before and afterwards."""

    def __call__(self, layer: int, query: Tensor, key: Tensor, value: Tensor, *options: Any) -> Tensor:
        sizes = [end - start for _, start, end in self.spans]
        outputs = list[Tensor]()
        parts = zip(*(states.split(sizes, 2) for states in (query, key, value)), strict=True)
        for (slot, start, end), (new_queries, new_keys, new_values) in zip(self.spans, parts, strict=True):
            keys, values = (states[slot : slot + 1, :, :end] for states in self.cache.get_layer(layer))
            keys[:, :, start:] = new_keys
            values[:, :, start:] = new_values
            positions = torch.arange(end, device=query.device)
            mask = (positions[start:, None] >= positions)[None, None]
            outputs.append(decode(new_queries, keys, values, mask, *options))
        return torch.cat(outputs, 2)


class DecodingStep:
    """Appends one token to each of the first slots, and computes its attention. It never waits for the device.

    Args:
        indices: [R] the index of each new token in its slot.
    """

    def __init__(self, cache: SlotCache, indices: Tensor) -> None:
        self._cache = cache
        arange = partial(torch.arange, device=indices.device)
        slots = arange(len(indices))[:, None, None]
        self._places = {
            num_heads: (slots, arange(num_heads)[:, None], indices[:, None, None])
            for num_heads in {states.shape[2] for states in cache.layers.values()}
        }
        """For each number of key heads, the indices of the new keys in a layer of the cache."""
        self._recurrent = None if cache.recurrent is None else cache.get_recurrent(len(indices))

    def __call__(self, layer: int, query: Tensor, key: Tensor, value: Tensor, *options: Any) -> Tensor:
        """Return the attention output [R, heads, 1, D] for the new tokens."""
        keys, values = self._cache.get_layer(layer)
        if layer not in self._cache.sources:
            for cached, new in ((keys, key), (values, value)):
                cached.index_put_(self._places[new.shape[1]], new if new.dtype == cached.dtype else new.to(cached))
        return self.attend(query, keys, values, *options)

    def mix(self, mixer: Mixer, hidden: Tensor) -> Tensor:
        return mixer(hidden, cache=self._recurrent)

    def attend(
        self,
        query: Tensor,
        keys: Tensor,
        values: Tensor,
        scaling: float | None,
        window: int | None,
        softcap: float | None = None,
        sinks: Tensor | None = None,
    ) -> Tensor:
        """Return the attention output of one decoding step. Each subclass implements this with its own kernel."""
        raise NotImplementedError


class FlashStep(DecodingStep):
    """Reads only each row's own keys, with torch's flash kernel. No row has more than ``longest`` of them.

    Each key head of a slot is a sequence of its own for the kernel, so the cache keeps the layout that SDPA reads.
    """

    def __init__(self, cache: SlotCache, indices: Tensor, longest: int) -> None:
        super().__init__(cache, indices)
        self._longest = longest
        self._layouts: dict[int, tuple[Tensor, Tensor, Tensor]] = {}
        for num_heads in self._places:
            starts = torch.arange(len(indices) * num_heads + 1, dtype=torch.int32, device=indices.device)
            lengths = (indices.int() + 1)[:, None].expand(-1, num_heads).flatten().contiguous()
            self._layouts[num_heads] = (starts, starts * cache.capacity, lengths)

    def attend(
        self,
        query: Tensor,
        keys: Tensor,
        values: Tensor,
        scaling: float | None,
        window: int | None,
        softcap: float | None = None,
        sinks: Tensor | None = None,
    ) -> Tensor:
        _, num_heads, _, size = keys.shape
        query_starts, key_starts, lengths = self._layouts[num_heads]
        queries = query.to(keys.dtype).reshape(len(lengths), -1, size)
        keys, values = (states[: len(query)].view(-1, 1, size) for states in (keys, values))
        reach = {} if window is None else {"window_size_left": window - 1, "window_size_right": 0}

        # This is the kernel of `varlen_attn`, which takes the lengths only in newer versions of torch.
        output, *_ = torch.ops.aten._flash_attention_forward(
            *(queries, keys, values, query_starts, key_starts),
            max_q=1,
            max_k=self._longest,
            dropout_p=0.0,
            is_causal=False,
            return_debug_mask=False,
            scale=scaling,
            seqused_k=lengths,
            **reach,
        )
        return output.reshape(query.shape)


@dataclass(frozen=True, slots=True)
class Band:
    """Slots that share an attention call, with bounds on their number of tokens, including the new one."""

    start: int
    end: int
    shortest: int
    longest: int


class MaskedStep(DecodingStep):
    """Reads each band of rows as far as its longest one. The cache must be cleared up to there."""

    def __init__(self, cache: SlotCache, indices: Tensor, bands: Sequence[Band]) -> None:
        super().__init__(cache, indices)
        self._bands = bands
        self._ages = indices[:, None] - torch.arange(max(band.longest for band in bands), device=indices.device)
        self._plans: dict[tuple[int | None, bool], list[tuple[slice, slice, Tensor]]] = {}

    def attend(
        self,
        query: Tensor,
        keys: Tensor,
        values: Tensor,
        scaling: float | None,
        window: int | None,
        softcap: float | None = None,
        sinks: Tensor | None = None,
    ) -> Tensor:
        uses_sdpa = softcap is None and sinks is None
        if (window, uses_sdpa) not in self._plans:  # All layers of a kind share their masks.
            self._plans[window, uses_sdpa] = self._plan(window, keys.dtype if uses_sdpa else None)

        outputs = [
            decode(query[rows], keys[rows, :, span], values[rows, :, span], mask, scaling, None, softcap, sinks)
            for rows, span, mask in self._plans[window, uses_sdpa]
        ]
        return torch.cat(outputs) if len(outputs) > 1 else outputs[0]

    def _plan(self, window: int | None, dtype: torch.dtype | None) -> list[tuple[slice, slice, Tensor]]:
        """Return the rows, keys and mask of each band. SDPA would convert a mask that is not additive in ``dtype``."""
        ages = self._ages[:, None, None]
        mask = (ages >= 0) if window is None else (ages >= 0) & (ages < window)
        if dtype is not None:
            mask = torch.zeros_like(mask, dtype=dtype).masked_fill_(~mask, -torch.inf)

        plan: list[tuple[slice, slice, Tensor]] = []
        for band in self._bands:
            rows = slice(band.start, band.end)
            span = slice(0 if window is None else max(0, band.shortest - window), band.longest)
            plan.append((rows, span, mask[rows, ..., span]))
        return plan

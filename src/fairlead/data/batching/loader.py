"""Turns a data set into optimizer steps: shuffles it reproducibly, and splits it into batches and micro-batches."""

from __future__ import annotations

import functools
import math
from array import array
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray

from fairlead.data.batching.pack import group_step_items, micro_batches
from fairlead.ops.sampling import keyed_uniform, stream_key
from fairlead.types import SourceOutline, TokenBatch

Collate = Callable[[Sequence[int]], TokenBatch]
SHUFFLE_CHUNK = 1 << 16
"""Indices that are hashed at a time, which bounds the size of the intermediate tensors."""


@functools.lru_cache(maxsize=2)
def shuffle_indices(key: int, length: int) -> NDArray[np.int32]:
    """Return the order of `ops.sampling.permutation` as a read-only array, which suits millions of rows."""
    uniforms = np.empty(length)
    for start in range(0, length, SHUFFLE_CHUNK):
        index = torch.arange(start, min(start + SHUFFLE_CHUNK, length), device="cpu")
        uniforms[start : start + SHUFFLE_CHUNK] = keyed_uniform(key, index, torch.zeros_like(index), 0).numpy()
    order = uniforms.argsort(kind="stable")
    del uniforms
    order = order.astype(np.int32)
    order.flags.writeable = False
    return order


class DatasetSource:
    """Iterates over examples for several epochs, in an order determined by the seed and the epoch.

    ``sizes`` is the number of tokens of each example. ``micro_batch_tokens`` returns the token budget and is called
    at every step. ``collate`` builds a micro-batch from example indices, and ``share`` selects this rank's examples
    of a step. The last batch of an epoch may be smaller. The training loop divides by the true counts, so no example
    is dropped or weighted more. The only state to checkpoint is the step number. With ``epoch_size``, an epoch ends
    after that many examples.
    """

    def __init__(
        self,
        sizes: Sequence[int],
        collate: Collate,
        *,
        batch_size: int,
        micro_batch_tokens: Callable[[], int],
        packed: bool,
        seed: int,
        epochs: float,
        steps: int | None = None,
        share: Callable[[Sequence[int]], list[int]] = lambda sizes: list(range(len(sizes))),
        order: Callable[[int], Sequence[int]] | None = None,
        epoch_size: int | None = None,
    ) -> None:
        self._epoch_size = epoch_size or len(sizes)
        self._order = order
        self._sizes = sizes
        self._collate = collate
        self._packed = packed
        self._batch_size = batch_size
        self._budget = micro_batch_tokens
        self._seed = seed
        self._steps_per_epoch = math.ceil(self._epoch_size / batch_size)
        self.num_steps = steps if steps is not None else max(1, round(epochs * self._steps_per_epoch))
        self.outline = SourceOutline(self._steps_per_epoch)
        self._share = share
        self._step = 0
        self._last_indices: Sequence[int] = ()
        self.prepare: Callable[[Sequence[int]], None] | None = None
        """Receives all examples of a step, on every rank, before they are collated."""
        self.prefetch: Callable[[Sequence[int]], None] | None = None
        """Receives this rank's examples of the step that begins, followed by those of the next one."""

    @property
    def num_examples(self) -> int:
        return len(self._sizes)

    def __iter__(self) -> Iterator[list[TokenBatch]]:
        while self._step < self.num_steps:
            epoch, position = divmod(self._step, self._steps_per_epoch)
            order = self._list_order(epoch)[: self._epoch_size]
            while self._step < self.num_steps and position < self._steps_per_epoch:
                indices = self._get_step(order, position)
                position += 1
                self._step += 1
                if self.prefetch is not None:
                    following = self._get_step(order, position) if self._step < self.num_steps else []
                    self.prefetch([*self._select_own(indices), *self._select_own(following)])
                if self.prepare is not None:
                    self.prepare(indices)
                yield self.batch(indices)

    def _get_step(self, order: NDArray[np.int32], position: int) -> list[int]:
        return order[position * self._batch_size : (position + 1) * self._batch_size].tolist()

    def _select_own(self, indices: Sequence[int]) -> list[int]:
        return [indices[position] for position in self._share([self._sizes[index] for index in indices])]

    def list_first_epoch(self) -> list[list[int]]:
        """Return the examples of each step of the first epoch, including those that it leaves out."""
        order = self._list_order(0)
        return [self._get_step(order, position) for position in range(math.ceil(len(order) / self._batch_size))]

    def _list_order(self, epoch: int) -> NDArray[np.int32]:
        if self._order is not None:
            return np.array(self._order(epoch), np.int32)
        return shuffle_indices(stream_key(self._seed, "order", epoch), len(self._sizes))

    def batch(self, indices: Sequence[int]) -> list[TokenBatch]:
        """Return this rank's micro-batches for the step that consists of the given examples."""
        sizes = [self._sizes[i] for i in indices]
        self._last_indices = indices
        groups = group_step_items(sizes, self._budget(), packed=self._packed, share=self._share)
        examples = [[indices[i] for i in group] for group in groups]
        return [replace(self._collate(each), examples=tuple(each)) for each in examples]

    def remake(self) -> list[TokenBatch]:
        return self.batch(self._last_indices)

    def in_order(self, first: int = 0, last: int | None = None) -> Iterator[TokenBatch]:
        """Yield micro-batches of the examples in ``[first, last)`` in their original order, for evaluation."""
        for group in micro_batches(self._sizes[first:last], self._budget(), packed=self._packed):
            yield self._collate([first + i for i in group])

    def read(self) -> Sequence[int]:
        """Return the sorted indices of the examples that training uses at least once."""
        if self.num_steps >= self._steps_per_epoch:
            return range(len(self._sizes))
        order = self._list_order(0)
        return array("i", np.sort(order[: self.num_steps * self._batch_size]).tobytes())

    def after_step(self, metrics: Mapping[str, float]) -> dict[str, float]:
        return {}

    def state_dict(self) -> dict[str, Any]:
        return {"step": self._step}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self._step = int(state["step"])

"""Keeps CUDA graphs from one round to the next, together with the memory at whose addresses they were captured.

A graph reads the weights, the cache, and the copies of weights that `products` makes. The optimizer updates the weights
in place. The cache and the copies are kept here if the device has room for them during training. Otherwise they are
released after each round, and the next one captures its graphs again.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterator
from contextlib import contextmanager
from itertools import chain

import torch
from torch import Tensor, nn

from fairlead.models.fast.fast_paths import FastPaths
from fairlead.rollout.sampling import cuda_graphs
from fairlead.rollout.sampling.cuda_graphs import StepGraphs
from fairlead.rollout.sampling.slots import SlotCache
from fairlead.utils import devices

FREE_SHARE = 0.1
"""The share of the device that must stay free if the kept memory is added to the run's peak."""


class StaticMemory:
    """The graphs, cache and weight copies of one loaded model."""

    def __init__(self, paths: FastPaths, device: torch.device) -> None:
        self._paths = paths
        self._device = device
        self.graphs = StepGraphs(paths)
        self.is_short = False
        """Whether the device has run out of memory. Nothing is kept from then on."""
        self._copies: dict[Hashable, Tensor] = {}
        self._cache: SlotCache | None = None
        self._addresses: list[int] = []
        self._kept_bytes = 0
        devices.RELEASABLE.add(self)

    @contextmanager
    def use(self, network: nn.Module) -> Iterator[None]:
        """Release the memory if the network's weights have moved, and decide afterwards whether it is kept."""
        addresses = [tensor.data_ptr() for tensor in chain(network.parameters(), network.buffers())]
        if addresses != self._addresses:
            self._release()
            self._addresses = addresses

        is_kept = False
        try:
            yield
            has_graphs = self._cache is not None and self._paths.allows(cuda_graphs.PATH)
            is_kept = has_graphs and not self.is_short and self._has_room(self._count_bytes())
        finally:
            if is_kept:
                self._kept_bytes = self._count_bytes()
            else:
                self._release()

    @property
    def copied_bytes(self) -> int:
        return sum(copy.nbytes for copy in self._copies.values())

    def store(self, key: Hashable, values: Tensor) -> Tensor:
        """Return a tensor with these values, which is at the same address whenever ``key`` is the same."""
        key = (key, values.shape, values.dtype)
        if key in self._copies:
            return self._copies[key].copy_(values)
        self._copies[key] = values
        return values

    def open_cache(self, num_slots: int, capacity: int) -> SlotCache:
        """Return a cache of at least this size. If it has to grow, the graphs are captured again."""
        cache = self._cache
        if cache is not None and cache.num_slots >= num_slots and cache.capacity >= capacity:
            return cache

        # Rounds and evaluations alternate, so the new cache should serve the earlier calls too.
        if cache is not None:
            joint_size = (max(num_slots, cache.num_slots), max(capacity, cache.capacity))
            growth = joint_size[0] * joint_size[1] / (cache.num_slots * cache.capacity)
            if self._has_room(self._count_bytes() + (growth - 1) * (cache.key_bytes + cache.state_bytes)):
                num_slots, capacity = joint_size
        self.graphs = StepGraphs(self._paths)
        self._cache = SlotCache(num_slots, capacity)
        return self._cache

    def give_up(self) -> bool:
        was_holding = self._kept_bytes > 0
        self.is_short = True
        self._release()
        return was_holding

    def _release(self) -> None:
        """While sampling lasts, the layers still refer to the copies."""
        self.graphs = StepGraphs(self._paths)
        self._cache = None
        self._copies = {}
        self._kept_bytes = 0

    def _count_bytes(self) -> int:
        cache_bytes = 0 if self._cache is None else self._cache.key_bytes + self._cache.state_bytes
        return cache_bytes + self.copied_bytes + self.graphs.num_bytes

    def _has_room(self, num_bytes: float) -> bool:
        """The peak covers a training step, because a new run tries its largest one first."""
        if num_bytes <= self._kept_bytes:
            return True
        _, total = devices.read_memory(self._device)
        return num_bytes - self._kept_bytes <= devices.read_spare_memory(self._device) - FREE_SHARE * total

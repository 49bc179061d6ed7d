"""Keeps CUDA graphs from one round to the next, together with the memory at whose addresses they were captured.

A graph reads the weights, the cache, and 16-bit copies of trained float32 weights. The optimizer updates the weights
in place. The cache and the copies are kept here if the device has room for them during training. Otherwise they are
released after each round, and the next one captures its graphs again.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from itertools import chain
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional as F
from torch.overrides import TorchFunctionMode

from fairlead.models.fast.fast_paths import FastPaths
from fairlead.rollout.engines.cuda_graphs import StepGraphs
from fairlead.rollout.engines.slots import SlotCache
from fairlead.utils import devices

FREE_SHARE = 0.1
"""The share of the device that must stay free if the kept memory is added to the run's peak."""


class WeightCopies(TorchFunctionMode):
    """Stands in for autocast's cache of weights, whose addresses change in every round."""

    def __init__(self) -> None:
        super().__init__()
        self.copies: dict[tuple[Tensor, torch.dtype], Tensor] = {}

    def cast(self, weight: Tensor, dtype: torch.dtype) -> Tensor:
        if weight.dtype == dtype:
            return weight
        if (weight, dtype) not in self.copies:
            self.copies[weight, dtype] = weight.detach().to(dtype)
        return self.copies[weight, dtype]

    def refresh(self) -> None:
        for (weight, _), copy in self.copies.items():
            copy.copy_(weight.detach())

    @contextmanager
    def replace_autocast_cache(self) -> Iterator[None]:
        """Give linear layers the copies. Any other cast is repeated in each step, so that a graph includes it."""
        was_enabled = torch.is_autocast_cache_enabled()
        torch.set_autocast_cache_enabled(False)
        try:
            with self:
                yield
        finally:
            torch.set_autocast_cache_enabled(was_enabled)

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if func in (F.linear, torch.addmm):
            args = map(self._autocast, args)
        return func(*args, **(kwargs or {}))

    def _autocast(self, value: Any) -> Any:
        is_trained_weight = isinstance(value, nn.Parameter) and value.requires_grad and value.dtype == torch.float32
        if is_trained_weight and torch.is_autocast_enabled(value.device.type):
            return self.cast(value, torch.get_autocast_dtype(value.device.type))
        return value


class StaticMemory:
    """The graphs, cache and weight copies of one loaded model."""

    def __init__(self, paths: FastPaths, device: torch.device) -> None:
        self._paths = paths
        self._device = device
        self.weights = WeightCopies()
        self.graphs = StepGraphs(paths)
        self._cache: SlotCache | None = None
        self._addresses: list[int] = []
        self._kept_bytes = 0
        self._may_keep = True
        self._is_active = False
        devices.RELEASABLE.add(self)

    @contextmanager
    def use(self, network: nn.Module) -> Iterator[None]:
        """Bring the memory up to date with the network's weights, and decide afterwards whether it is kept."""
        addresses = [tensor.data_ptr() for tensor in chain(network.parameters(), network.buffers())]
        if addresses != self._addresses:
            self._release()
            self._addresses = addresses
        self.weights.refresh()
        self.graphs.expect_changes()

        self._is_active = True
        is_kept = False
        try:
            yield
            is_kept = self._may_keep and self._paths.allows("cuda_graphs") and self._has_room(self._count_bytes())
        finally:
            self._is_active = False
            if is_kept:
                self._kept_bytes = self._count_bytes()
            else:
                self._release()

    def open_cache(self, num_layers: int, num_slots: int, capacity: int) -> SlotCache:
        """Return an empty cache of at least this size. If it has to grow, the graphs are captured again."""
        cache = self._cache
        if cache is not None and cache.num_slots >= num_slots and cache.capacity >= capacity:
            cache.reset()
            return cache

        # Rounds and evaluations alternate, so the new cache should serve the earlier calls too.
        if cache is not None:
            joint_size = (max(num_slots, cache.num_slots), max(capacity, cache.capacity))
            growth = joint_size[0] * joint_size[1] / (cache.num_slots * cache.capacity)
            if self._has_room(growth * self._count_bytes()):
                num_slots, capacity = joint_size
        self.graphs = StepGraphs(self._paths)
        self._cache = SlotCache(num_layers, num_slots, capacity)
        return self._cache

    def give_up(self) -> bool:
        was_holding = self._kept_bytes > 0
        self._may_keep = False
        self._release()
        return was_holding

    def _release(self) -> None:
        self.graphs = StepGraphs(self._paths)
        self._cache = None
        self._kept_bytes = 0
        if not self._is_active:  # While sampling lasts, the fused layers refer to the copies.
            self.weights.copies.clear()

    def _count_bytes(self) -> int:
        cache_bytes = 0 if self._cache is None else self._cache.num_bytes
        return cache_bytes + sum(copy.nbytes for copy in self.weights.copies.values())

    def _has_room(self, num_bytes: float) -> bool:
        """The peak covers a training step, because a new run tries its largest one first."""
        if num_bytes <= self._kept_bytes:
            return True
        _, total = devices.read_memory(self._device)
        return num_bytes - self._kept_bytes <= devices.read_spare_memory(self._device) - FREE_SHARE * total

"""Offloads the activations that are saved for the backward pass from the GPU to CPU memory."""

from __future__ import annotations

import functools
from collections.abc import Iterable
from typing import Any

import torch
from torch import Tensor
from torch.multiprocessing.reductions import StorageWeakRef

from fairlead.utils import devices

MIN_OFFLOAD_BYTES = 1 << 20
"""The size in bytes below which a tensor is not offloaded."""


def offload_saved_tensors(
    parameters: Iterable[Tensor], smallest: int = MIN_OFFLOAD_BYTES
) -> torch.autograd.graph.saved_tensors_hooks:
    """Return a context for the forward pass that offloads saved activations.

    Unlike torch's `save_on_cpu`, it leaves weights and their casts and views on the device, and it copies a tensor
    only once if several operations save it. On a GPU, the copies overlap with computation, and the backward pass
    prefetches one tensor ahead.
    """
    return offload_except_shapes(collect_weight_shapes(parameters), smallest)


def collect_weight_shapes(parameters: Iterable[Tensor]) -> set[tuple[int, ...]]:
    """Return the shapes by which `offload_except_shapes` recognises frozen weights."""
    return {_sort_shape(parameter.shape) for parameter in parameters}


def offload_except_shapes(
    shapes: set[tuple[int, ...]], smallest: int = MIN_OFFLOAD_BYTES
) -> torch.autograd.graph.saved_tensors_hooks:
    """Return the same context as `offload_saved_tensors` from precomputed `collect_weight_shapes`, which is
    slow for a large model.
    """
    copies: dict[Any, _OffloadedTensor] = {}

    def pack(tensor: Tensor) -> Tensor | _OffloadedTensor:
        if tensor.nbytes < smallest or _is_weight(tensor, shapes):
            return tensor.detach()  # An operation that saves its own output would otherwise form a reference cycle.
        layout = (tensor.storage_offset(), tensor.shape, tensor.stride(), tensor.dtype, tensor._version)
        key = (StorageWeakRef(tensor.untyped_storage()), *layout)
        if key not in copies:
            copies[key] = _OffloadedTensor(tensor, next(reversed(copies.values()), None))
        copies[key].uses += 1
        return copies[key]

    def unpack(packed: Tensor | _OffloadedTensor) -> Tensor:
        return packed.take() if isinstance(packed, _OffloadedTensor) else packed

    return torch.autograd.graph.saved_tensors_hooks(pack, unpack)


class _OffloadedTensor:
    """An activation on the CPU. It links to the previously saved one, which the backward pass will need next."""

    def __init__(self, tensor: Tensor, previous: _OffloadedTensor | None) -> None:
        self.uses = 0
        self._device = tensor.device
        self._previous = previous
        self._on_device: Tensor | None = None
        self._on_cuda = devices.has_streams(tensor.device)
        self._streams: Any = torch.cuda if self._on_cuda else torch.cpu  # CPU streams do nothing.
        self._on_host = torch.empty_like(tensor, device="cpu", pin_memory=self._on_cuda)
        copy_stream = _get_copy_stream(self._device)
        copy_stream.wait_stream(self._streams.current_stream())
        if not tensor.is_meta:  # A plan has no values to copy.
            with self._streams.stream(copy_stream):
                self._on_host.copy_(tensor, non_blocking=True)
        if self._on_cuda:
            tensor.record_stream(copy_stream)  # Its memory can be reused as soon as the copy has finished.

    def take(self) -> Tensor:
        """Return the activation on its device. It stays there until every operation that saved it has used it."""
        tensor = self._fetch()
        compute_stream = self._streams.current_stream()
        compute_stream.wait_stream(_get_copy_stream(self._device))
        if self._on_cuda:
            tensor.record_stream(compute_stream)
        if self._previous is not None and self._previous.uses > 0:
            self._previous._fetch()
        self.uses -= 1
        if self.uses <= 0:
            self._on_device = self._previous = None
        return tensor

    def _fetch(self) -> Tensor:
        if self._on_device is None:
            with self._streams.stream(_get_copy_stream(self._device)):
                self._on_device = self._on_host.to(self._device, non_blocking=True)
        return self._on_device


@functools.cache
def _get_copy_stream(device: torch.device) -> Any:
    """Return the stream for all copies to and from a device."""
    return torch.cuda.Stream(device) if devices.has_streams(device) else torch.cpu.Stream()


def _is_weight(tensor: Tensor, shapes: set[tuple[int, ...]]) -> bool:
    """Return whether a tensor is a weight, a cast of one, or a view of either.

    Frozen weights have no autograd history to identify them, so they are recognised by their shape.
    """
    base = tensor if tensor._base is None else tensor._base
    grad_fn = base.grad_fn
    if grad_fn is None:
        return base.requires_grad or _sort_shape(base.shape) in shapes
    return grad_fn.name() == "ToCopyBackward0" and hasattr(grad_fn.next_functions[0][0], "variable")


def _sort_shape(shape: torch.Size) -> tuple[int, ...]:
    """Return a key that is the same for a shape and its transpose."""
    return tuple(sorted(shape))

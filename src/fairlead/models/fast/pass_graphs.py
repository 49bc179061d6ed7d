"""Replays the backbone's forward and backward pass over a small batch as CUDA graphs.

A GPU computes the layers of a small model faster than Python can launch them. Such a batch is padded to one of a few
sizes, and a size that recurs is captured. The head and the loss stay outside, so this works for every algorithm.

Whether a batch is padded depends only on its size, and a replay runs the same kernels as an ordinary call. Results
therefore do not depend on what has been captured so far.
"""

from __future__ import annotations

import weakref
from collections import Counter
from collections.abc import Callable, Hashable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import pairwise
from typing import Any

import torch
from torch import Tensor, nn
from torch._utils import _unflatten_dense_tensors
from torch.nn import functional as F

from fairlead.errors import describe_error
from fairlead.models import patches
from fairlead.models.fast.fast_paths import FastPaths
from fairlead.models.fast.forest import Forest
from fairlead.models.fast.varlen import Varlen
from fairlead.types import TokenBatch
from fairlead.utils import devices

PATH = "pass_graphs"
CAPTURE_AFTER = 2
"""A size is captured when it occurs for this time. The first call loads its kernels, and many sizes never recur."""
MIN_TOKENS = 512
MIN_SEQUENCES = 32
MIN_LONGEST = 1024
"""Padding up to these costs a GPU next to nothing, and leaves fewer sizes to capture."""
FILLER_LENGTH = 256
"""Padding consists of texts of at most this length, so that its attention is cheap."""

Compute = Callable[[Tensor, Tensor, Varlen], Tensor]
"""Maps token ids [1, T], positions [1, T] and their sequences to the last hidden states [1, T, H]."""


def round_up_tokens(num_tokens: int) -> int:
    """Return the padded size of a batch: a multiple of 512, and from 2,048 on one of four sizes per doubling."""
    step = max(MIN_TOKENS, _round_up_to_power(num_tokens) // 8)
    return num_tokens + -num_tokens % step


def _round_up_to_power(number: int) -> int:
    return 1 << (number - 1).bit_length()


@dataclass(frozen=True, slots=True)
class PaddedBatch:
    """The inputs of the backbone, with sizes that many batches share."""

    input_ids: Tensor
    position_ids: Tensor
    plan: Varlen

    @classmethod
    def of(cls, batch: TokenBatch) -> PaddedBatch:
        """Pad one packed row in host memory."""
        length = batch.input_ids.shape[1]
        size = round_up_tokens(length)
        fillers = [[span] for span in pairwise([*range(length, size, FILLER_LENGTH), size])]
        plan = Varlen.of([*Forest.of(batch).sequences, *fillers])
        plan = plan.pad(
            num_sequences=max(MIN_SEQUENCES, _round_up_to_power(len(plan.key_ends) - 1)),
            num_keys=size * max(2, _round_up_to_power(-(-len(plan.keys) // size))),
            longest=max(MIN_LONGEST, _round_up_to_power(plan.longest)),
        )
        padding = (0, size - length)
        return cls(F.pad(batch.input_ids, padding), F.pad(batch.position_ids, padding), plan)

    @property
    def tensors(self) -> tuple[Tensor, ...]:
        return self.input_ids, self.position_ids, *self.plan.tensors

    @property
    def sizes(self) -> Hashable:
        return self.plan.longest, *(tensor.shape for tensor in self.tensors)

    def to(self, device: torch.device) -> PaddedBatch:
        input_ids, position_ids = (devices.send(tensor, device) for tensor in (self.input_ids, self.position_ids))
        return PaddedBatch(input_ids, position_ids, self.plan.to(device))

    def run(self, compute: Compute) -> Tensor:
        return compute(self.input_ids, self.position_ids, self.plan)


@dataclass(frozen=True, slots=True)
class _Capture:
    """The graphs of one size, and the tensors at whose addresses they read and write."""

    inputs: PaddedBatch
    forward: Any
    hidden: Tensor
    backward: Any = None
    grad_hidden: Any = None
    weights: Sequence[nn.Parameter] = ()
    gradients: Any = None
    """The flattened gradients of ``weights``."""


class PassGraphs:
    """The graphs of one backbone. They share their memory, so only one pass can wait for its backward pass."""

    def __init__(self, backbone: nn.Module, device: torch.device, paths: FastPaths, max_tokens: int) -> None:
        self.max_tokens = max_tokens
        """Larger batches keep the GPU busy without a graph."""
        self._backbone = backbone
        self._device = device
        self._paths = paths
        self._modules = [module for module in backbone.modules() if module._parameters or module._buffers]
        self._counts = Counter[Hashable]()
        self._captures: dict[Hashable, _Capture] = {}
        self._addresses: list[int] = []
        self._gradients: Tensor | None = None
        self._stream: Any = None
        self.waiting: Callable[[], object | None] = lambda: None
        """A weak reference to the autograd node of the replay whose activations are still needed."""
        devices.RELEASABLE.add(self)

    def run(self, compute: Compute, batch: TokenBatch, variant: Hashable) -> Tensor:
        """Return the last hidden states [1, T, H]. ``variant`` names all else on which ``compute`` depends."""
        padded = PaddedBatch.of(batch.host or batch)
        length = batch.input_ids.shape[1]
        weights = self._list_trained_weights()
        key = (variant, padded.sizes, self._backbone.training, tuple(map(id, weights)))
        self._counts[key] += 1
        is_free = self.waiting() is None
        if is_free and self._counts[key] >= CAPTURE_AFTER and key not in self._captures:
            try:
                self._captures[key] = self._capture(compute, padded.to(self._device), weights)
            except Exception as error:  # This includes running out of memory, since graphs need some of their own.
                self._paths.disable(PATH, describe_error(error))
                self.give_up()
        if not is_free or key not in self._captures:
            return padded.to(self._device).run(compute)[:, :length]

        capture = self._captures[key]
        for static, tensor in zip(capture.inputs.tensors, padded.tensors, strict=True):
            static.copy_(devices.pin(tensor, self._device), non_blocking=True)
        return _Replay.apply(self, capture, length, *capture.weights)

    def give_up(self) -> bool:
        was_holding = bool(self._captures)
        self.max_tokens = 0
        self.release()
        return was_holding

    def release(self) -> None:
        self._captures.clear()
        self._gradients = None

    def _list_trained_weights(self) -> list[nn.Parameter]:
        """Return the weights that need a gradient, and drop the graphs if any tensor has moved since their capture."""
        tables = (table for module in self._modules for table in (module._parameters, module._buffers))
        tensors: list[Any] = [tensor for table in tables for tensor in table.values() if tensor is not None]
        addresses = [tensor.data_ptr() for tensor in tensors]
        if addresses != self._addresses:
            self.release()
            self._addresses = addresses
        if not torch.is_grad_enabled():
            return []
        return list(dict.fromkeys(each for each in tensors if each.requires_grad))

    def _capture(self, compute: Compute, inputs: PaddedBatch, weights: Sequence[nn.Parameter]) -> _Capture:
        # Autograd ties a weight to the stream on which it was first used, and that is not the stream of the capture.
        aliases = {weight: nn.Parameter(weight.detach()) for weight in weights}
        forward = torch.cuda.CUDAGraph()
        pool = next((other.forward.pool() for other in self._captures.values()), None)
        with patches.replace_parameters(self._backbone, aliases), self._record(forward, pool):
            hidden = inputs.run(compute)
        if not hidden.requires_grad:
            return _Capture(inputs, forward, hidden)

        # All graphs write their gradients to one buffer.
        size = sum(weight.numel() for weight in weights)
        if self._gradients is None or len(self._gradients) < size:
            self._gradients = weights[0].new_empty(size)
        grad_hidden = torch.zeros_like(hidden)
        backward = torch.cuda.CUDAGraph()
        with self._record(backward, forward.pool()), torch.autocast(self._device.type, enabled=False):
            results = torch.autograd.grad(hidden, list(aliases.values()), grad_hidden, allow_unused=True)
            used = {weight: result for weight, result in zip(weights, results, strict=True) if result is not None}
            gradients = self._gradients[: sum(weight.numel() for weight in used)]
            torch.cat([result.flatten() for result in used.values()], out=gradients)
        return _Capture(inputs, forward, hidden.detach(), backward, grad_hidden, list(used), gradients)

    @contextmanager
    def _record(self, graph: Any, pool: Any) -> Iterator[None]:
        """Capture the block. `torch.cuda.graph` would also wait for the device, and empty the allocator's cache."""
        self._stream = self._stream or torch.cuda.Stream(self._device)
        torch.clear_autocast_cache()  # A cast that the graph does not contain would not follow its weight.
        with torch.cuda.stream(self._stream):
            graph.capture_begin(pool=pool, capture_error_mode="thread_local")
            try:
                yield
            finally:
                torch.clear_autocast_cache()
                graph.capture_end()


class _Replay(torch.autograd.Function):
    """Returns copies of the graphs' results, which the next replay overwrites."""

    @staticmethod
    def forward(ctx: Any, graphs: PassGraphs, capture: _Capture, length: int, *_weights: Tensor) -> Tensor:
        capture.forward.replay()
        if capture.backward is not None:
            ctx.graphs = graphs
            ctx.capture = capture
            graphs.waiting = weakref.ref(ctx)
        return capture.hidden[:, :length].clone()

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> tuple[Tensor | None, ...]:
        (grad_hidden,) = gradients
        if ctx.graphs.waiting() is not ctx:
            raise RuntimeError("a pass that was replayed as a CUDA graph can be differentiated only once")
        ctx.graphs.waiting = lambda: None

        capture: _Capture = ctx.capture
        capture.grad_hidden.zero_()[:, : grad_hidden.shape[1]] = grad_hidden
        capture.backward.replay()
        return None, None, None, *_unflatten_dense_tensors(capture.gradients.clone(), capture.weights)

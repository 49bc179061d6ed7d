"""Replays decoding steps as CUDA graphs, which launch the hundreds of small kernels of a step in one call."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Hashable
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor
from torch.utils._pytree import tree_flatten, tree_leaves, tree_map_only

from fairlead.errors import describe_error
from fairlead.models.backend import Backend
from fairlead.models.fast.fast_paths import FastPaths
from fairlead.rollout.sampling.draws import Output
from fairlead.utils import devices

PATH = "cuda_graphs"
CAPTURE_AFTER = 3
"""A shape is captured once it has run this many times. That warms up its kernels, and skips shapes that are rare."""

Step = Callable[..., Output]
"""Its arguments are nested tuples of tensors and constants. It may write to the cache, and has no other effect."""


@dataclass(frozen=True, slots=True)
class _Graph:
    graph: Any
    inputs: tuple[Any, ...]
    output: Output


class StepGraphs:
    """Keeps one graph per shape, for as long as the weights and the cache stay at their addresses."""

    def __init__(self, paths: FastPaths) -> None:
        self._paths = paths
        self._graphs: dict[Hashable, _Graph] = {}
        self._counts = Counter[Hashable]()

    @property
    def num_bytes(self) -> int:
        """About the memory of the graphs. Their logits are the largest part, and drawing needs as much again."""
        return 2 * sum(graph.output.logits.nbytes for graph in self._graphs.values())

    def run(self, step: Step, *inputs: Any) -> Output:
        """Return ``step(*inputs)``. The result is valid until the next call."""
        if not self._paths.allows(PATH):
            return step(*inputs)

        leaves, structure = tree_flatten(inputs)
        shape = (structure, *(leaf.shape if isinstance(leaf, Tensor) else leaf for leaf in leaves))
        if graph := self._graphs.get(shape):
            for static, leaf in zip(tree_leaves(graph.inputs), leaves, strict=True):
                if isinstance(leaf, Tensor):
                    static.copy_(leaf)
            graph.graph.replay()
            return graph.output

        output = step(*inputs)
        self._counts[shape] += 1
        if self._counts[shape] >= CAPTURE_AFTER:
            try:
                self._graphs[shape] = self._capture(step, tree_map_only(Tensor, Tensor.clone, inputs))
            except Exception as error:  # This includes running out of memory, since graphs need some of their own.
                self._paths.disable(PATH, describe_error(error))
                self._graphs.clear()
        return output

    def confirm(self, step: Step, reset: Callable[[], None]) -> None:
        """Drop the graphs if they are out of date, for example because the output head has another adapter now.

        They have all recorded the same code, so one of them tells. ``reset`` undoes what a step changes.
        """
        if graph := next(iter(self._graphs.values()), None):
            reset()
            launched = step(*graph.inputs)
            reset()
            graph.graph.replay()
            pairs = zip(tree_leaves(launched), tree_leaves(graph.output), strict=True)
            if not all(torch.equal(*pair) for pair in pairs if isinstance(pair[0], Tensor)):
                self._graphs.clear()

    def _capture(self, step: Step, inputs: tuple[Any, ...]) -> _Graph:
        """Record the step. A capture executes nothing."""
        graph = torch.cuda.CUDAGraph()
        pool = next((other.graph.pool() for other in self._graphs.values()), None)
        # Waiting for the device would abort the capture, which is harder to recover from than an error.
        with torch.cuda.graph(graph, pool=pool, capture_error_mode="thread_local"), devices.forbid_synchronisation():
            output = step(*inputs)
        return _Graph(graph, inputs, output)


def can_capture(network: Any, backend: Backend) -> bool:
    """Return whether graphs are worth trying.

    A replay skips the Python code of hooks, with which FSDP gathers weights. Fairlead's own hooks only cast tensors,
    which a graph records.
    """
    hooks = (hook for module in network.modules() for hook in module._forward_pre_hooks.values())
    return backend.captures_graphs and all(
        getattr(hook, "__module__", "").startswith("fairlead.models.") for hook in hooks
    )

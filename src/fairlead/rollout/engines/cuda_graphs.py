"""Replays decoding steps as CUDA graphs, which launch the thousand small kernels of a step in one call."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Hashable
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from fairlead.errors import describe_error
from fairlead.models.backend import Backend
from fairlead.models.fast.fast_paths import FastPaths
from fairlead.utils import devices

PATH = "cuda_graphs"
CAPTURE_AFTER = 4
"""A shape is captured once it has run this many times. That warms up its kernels, and skips shapes that are rare."""

Step = Callable[[Tensor, Tensor], Tensor]
"""Maps tokens and positions to hidden states. Calling it twice with the same inputs must change nothing more."""


@dataclass(frozen=True, slots=True)
class _Graph:
    graph: Any
    tokens: Tensor
    positions: Tensor
    output: Tensor

    def replay(self, tokens: Tensor, positions: Tensor) -> Tensor:
        self.tokens.copy_(tokens)
        self.positions.copy_(positions)
        self.graph.replay()
        return self.output


class StepGraphs:
    """Keeps one graph per shape, for as long as the weights and the cache stay at their addresses."""

    def __init__(self, paths: FastPaths) -> None:
        self._paths = paths
        self._graphs: dict[Hashable, _Graph] = {}
        self._counts = Counter[Hashable]()
        self._unconfirmed: set[Hashable] = set()

    def expect_changes(self) -> None:
        """Compare each graph with an ordinary step before it is relied on again."""
        self._unconfirmed = set(self._graphs)

    def run(self, shape: Hashable, step: Step, tokens: Tensor, positions: Tensor) -> Tensor:
        """Return ``step(tokens, positions)``. The result is valid until the next call."""
        self._counts[shape] += 1
        if self._paths.allows(PATH) and self._counts[shape] >= CAPTURE_AFTER:
            try:
                if shape not in self._graphs:
                    return self._capture(shape, step, tokens, positions)
                if shape in self._unconfirmed:
                    return self._confirm(shape, step, tokens, positions)
                return self._graphs[shape].replay(tokens, positions)
            except Exception as error:  # This includes running out of memory, since graphs need some of their own.
                self._paths.disable(PATH, describe_error(error))
                self._graphs.clear()
        return step(tokens, positions)

    def _confirm(self, shape: Hashable, step: Step, tokens: Tensor, positions: Tensor) -> Tensor:
        """Drop a graph that is out of date, for example because another adapter is active now."""
        self._unconfirmed.remove(shape)
        replayed = self._graphs[shape].replay(tokens, positions)
        result = step(tokens, positions)  # This overwrites the keys that the replay has stored.
        if not torch.equal(replayed, result):
            del self._graphs[shape]
        return result

    def _capture(self, shape: Hashable, step: Step, tokens: Tensor, positions: Tensor) -> Tensor:
        """Run the step, and then record it. A capture executes nothing."""
        with devices.forbid_synchronisation():  # It would abort the capture, which is harder to recover from.
            result = step(tokens, positions)
        graph = torch.cuda.CUDAGraph()
        tokens = tokens.clone()
        positions = positions.clone()
        pool = next((other.graph.pool() for other in self._graphs.values()), None)
        with torch.cuda.graph(graph, pool=pool, capture_error_mode="thread_local"):
            output = step(tokens, positions)
        self._graphs[shape] = _Graph(graph, tokens, positions, output)
        return result


def can_capture(network: Any, backend: Backend) -> bool:
    """Return whether graphs are worth trying.

    A replay skips the Python code of hooks, with which FSDP gathers weights. Fairlead's own hooks only cast tensors,
    which a graph records.
    """
    hooks = (hook for module in network.modules() for hook in module._forward_pre_hooks.values())
    return backend.captures_graphs and all(
        getattr(hook, "__module__", "").startswith("fairlead.models.") for hook in hooks
    )

"""The interface to the processes that train a run together, and its single-process implementation."""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterable, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor, nn


class Ranks:
    """A single process. `fairlead.training.distributed.Group` implements the same interface for several.

    All ranks take the same steps, each on its own share of the rows. `split_by_size` and `split_range` do not
    communicate. Every other method must be called by all ranks in the same order.
    """

    rank = 0
    size = 1
    timeout: float | None = None
    """The seconds for which a rank waits for another that gives no sign of life."""
    has_whole_weights = False
    """Whether no rank can be blocked by FSDP at present, as when they answer each other's requests for weights."""
    is_sharded = False
    """Whether the weights are sharded across ranks. If so, all ranks must join every forward and backward pass."""

    @property
    def is_main_process(self) -> bool:
        """Whether this is the rank that writes files and prints messages."""
        return self.rank == 0

    # --- splitting work ---

    def split_by_size(self, sizes: Sequence[int]) -> list[int]:
        """Return the sorted indices of this rank's items. Largest first, each item goes to the least loaded rank."""
        loads = [0] * self.size
        indices = list[int]()
        for index in sorted(range(len(sizes)), key=lambda i: (-sizes[i], i)):
            rank = loads.index(min(loads))
            loads[rank] += sizes[index]
            if rank == self.rank:
                indices.append(index)
        return sorted(indices)

    def split_range(self, number: int) -> range:
        """Split ``range(number)`` into one contiguous part per rank, and return this rank's part."""
        return range(number * self.rank // self.size, number * (self.rank + 1) // self.size)

    # --- communication ---

    def gather(self, value: Any) -> list[Any]:
        """Return the ``value`` of every rank, in rank order. It must be JSON-serialisable."""
        return [value]

    def gather_tensors(self, tensors: Mapping[str, Tensor]) -> list[dict[str, Tensor]]:
        """Return the tensors of every rank, in rank order, on the CPU. Ranks may use different names."""
        return [dict(tensors)]

    def broadcast(self, say: Callable[[], Any]) -> Any:
        """Call ``say`` on the main process only, and return its JSON-serialisable result on all ranks."""
        return say()

    def broadcast_tensors(self, say: Callable[[], dict[str, Tensor]]) -> dict[str, Tensor]:
        """Call ``say`` on the main process only, and return its CPU tensors on all ranks."""
        return say()

    def sums(self, numbers: Mapping[str, float]) -> dict[str, float]:
        """Sum each named number over the ranks that have it."""
        totals: dict[str, float] = {}
        for rank_numbers in self.gather(dict(numbers)):
            for name, value in rank_numbers.items():
                totals[name] = totals.get(name, 0.0) + value
        return totals

    def gather_concat(self, parts: Sequence[Tensor]) -> Tensor:
        """Concatenate the tensors of all ranks, in rank order."""
        local = {"": torch.cat(list(parts))} if parts else {}
        return torch.cat([tensors[""] for tensors in self.gather_tensors(local) if tensors])

    def broadcast_parameters(self, parameters: Mapping[str, nn.Parameter]) -> None:
        """Copy the main process's parameters to all ranks. Raise RanksError if their names or shapes differ."""

    @contextmanager
    def answer_requests(self, answer: Callable[[list[Any]], None]) -> Generator[None]:
        """Within the block, a rank that waits in an exchange calls ``answer`` with the requests of other ranks."""
        yield

    def send_request(self, request: Any) -> None:
        """Make all ranks call their ``answer`` once, with this and any other requests. One rank may call this alone."""

    @contextmanager
    def announce_busy(self) -> Generator[None]:
        """Keep the ranks that wait for this one from timing out during the block. One rank may call this alone.

        The others must wait in `gather` or in a method that begins with it, and not in a sharded pass.
        """
        yield

    @contextmanager
    def allow_delays(self) -> Generator[None]:
        """Let each rank take as long as it needs for a block that transfers no weights. All leave it together."""
        with self.announce_busy():
            yield
        self.gather(None)

    @property
    def is_blocked_by_errors(self) -> bool:
        """Whether one rank's error leaves the others inside a pass, so that they cannot be told to repeat it."""
        return self.is_sharded and not self.has_whole_weights

    # --- training steps ---

    def begin_step(self, step: int) -> None:
        """Record the current step, for error messages."""

    @contextmanager
    def shared_errors(self) -> Generator[None]:
        """If the block raises an error on one rank, raise it on all ranks."""
        yield

    @contextmanager
    def independently(self) -> Generator[None]:
        """Like `shared_errors`, for a block that does not call the model. Sharded ranks then share their errors too."""
        before = self.has_whole_weights
        self.has_whole_weights = True
        try:
            with self.shared_errors():
                yield
        finally:
            self.has_whole_weights = before

    def sum_gradients(self, parameters: Iterable[nn.Parameter]) -> None:
        """Sum the gradients of unsharded parameters over all ranks.

        A missing gradient counts as zero. If no rank has a gradient for a parameter, it stays None.
        """

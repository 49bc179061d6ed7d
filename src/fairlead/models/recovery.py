"""Repeats a pass without gradients after it ran out of memory, or after a GPU kernel failed."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any
from weakref import WeakMethod

from fairlead.errors import MemoryLimitError, describe_error
from fairlead.utils import messages
from fairlead.utils.devices import is_out_of_memory, release_memory, release_optional_memory


class BatchLimits:
    """Remembers the batch size to which each activity was reduced after running out of memory.

    Args:
        fall_back: a method that receives any other error, and returns whether the batch should be tried again.
    """

    def __init__(self, fall_back: Callable[[Exception], bool] | None = None) -> None:
        self.sizes: dict[str, int] = {}
        self._reported: set[str] = set()
        self._fall_back = fall_back and WeakMethod(fall_back)  # A reference cycle would keep the model in memory.

    def __reduce__(self) -> tuple[Any, ...]:
        """Support deepcopy, which weak references do not. A copied model's limits then refer to the copy."""
        return type(self), (self._fall_back and self._fall_back(),), {"sizes": self.sizes}

    def map[Item, Result](
        self, activity: str, compute: Callable[[Sequence[Item]], Result], items: Sequence[Item], size: int | None = None
    ) -> Iterator[Result]:
        """Yield ``compute(batch)`` for batches of up to ``size`` items.

        Raises MemoryLimitError if even a single item does not fit in memory.
        """
        start = 0
        has_halved = False
        while batch := items[start : start + min(size or len(items), self.sizes.get(activity, len(items)))]:
            try:
                result = compute(batch)
            except Exception as error:
                if is_out_of_memory(error):
                    if not release_optional_memory():
                        self._halve(activity, len(batch), describe_error(error))
                        has_halved = True
                elif not (self._fall_back and (fall_back := self._fall_back()) and fall_back(error)):
                    raise
            else:
                if has_halved:
                    self.report(activity, f"out of memory while {activity}: continuing with batches of {len(batch)}")
                    has_halved = False
                start += len(batch)
                yield result
                continue
            release_memory()  # This is outside the except block, which keeps the tensors of the failed pass alive.

    def _halve(self, activity: str, size: int, reason: str) -> None:
        if size == 1:
            raise MemoryLimitError(
                f"out of memory while {activity} with a batch of one: {reason}",
                hint="lower data.max_length or max_new_tokens, or set model.quantize=4bit",
            )
        self.sizes[activity] = size // 2

    def report(self, activity: str, notice: str) -> None:
        """Show the first recovery of an activity, and write later ones only to the log."""
        (messages.record if activity in self._reported else messages.warn)(notice)
        self._reported.add(activity)

    def state_dict(self) -> dict[str, int]:
        return dict(self.sizes)

    def load_state_dict(self, state: Mapping[str, int]) -> None:
        self.sizes = dict(state)

"""Sequences that compute an item when it is read, so that a large data set needs no Python object per row.

Each function returns a plain list if it is given lists, and a `LazyList` otherwise.
"""

from __future__ import annotations

import operator
from bisect import bisect_right
from collections.abc import Callable, Iterator, Sequence
from itertools import accumulate, chain
from typing import Any, overload

from numpy.typing import NDArray


class LazyList[T](Sequence[T]):
    """A read-only sequence whose item ``index`` is ``get(index)``. A slice is a plain list."""

    def __init__(self, length: int, get: Callable[[int], T]) -> None:
        self._indices = range(length)
        self._get = get

    def __len__(self) -> int:
        return len(self._indices)

    @overload
    def __getitem__(self, index: int) -> T: ...
    @overload
    def __getitem__(self, index: slice) -> list[T]: ...
    def __getitem__(self, index: int | slice) -> T | list[T]:
        if isinstance(index, slice):
            return list(map(self._get, self._indices[index]))
        return self._get(self._indices[index])

    def __iter__(self) -> Iterator[T]:
        return map(self._get, self._indices)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, list | LazyList) and len(self) == len(other) and all(map(operator.eq, self, other))


def derive[T](source: Sequence[Any], length: int, get: Callable[[int], T]) -> Sequence[T]:
    """Return the sequence of ``get(index)``, which is lazy if ``source`` is."""
    return LazyList(length, get) if isinstance(source, LazyList) else list(map(get, range(length)))


def select[T](items: Sequence[T], positions: Sequence[int] | NDArray[Any]) -> Sequence[T]:
    return derive(items, len(positions), lambda index: items[positions[index]])


def transform[T, U](convert: Callable[[T], U], items: Sequence[T]) -> Sequence[U]:
    return derive(items, len(items), lambda index: convert(items[index]))


def concatenate[T](*parts: Sequence[T]) -> Sequence[T]:
    if not any(isinstance(part, LazyList) for part in parts):
        return list(chain.from_iterable(parts))
    if len(parts) == 1:
        return parts[0]
    starts = [0, *accumulate(map(len, parts))]

    def get(index: int) -> T:
        number = bisect_right(starts, index) - 1
        return parts[number][index - starts[number]]

    return LazyList(starts[-1], get)

"""Keeps the rounds that are sampled in the background, and pauses their turns while servers get new weights."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future, wait
from contextlib import contextmanager
from functools import partial

from fairlead.utils.threads import start_thread

Key = tuple[int | str, ...]


class RoundsAhead[T]:
    """The responses of later rounds, by the key of their random numbers."""

    def __init__(self) -> None:
        self._rounds: dict[Key, tuple[range, Future[list[T]]]] = {}

    def __contains__(self, key: Key) -> bool:
        return key in self._rounds

    def start(self, key: Key, items: range, sample: Callable[[], list[T]]) -> None:
        if items:
            self._rounds[key] = items, start_thread(sample)

    def find(self, key: Key, items: range) -> Callable[[], list[T]] | None:
        """Return a function that waits for these responses, or None if they were not sampled ahead."""
        if key not in self._rounds or items.start not in self._rounds[key][0]:
            return None
        return partial(self._take, key, items)

    def _take(self, key: Key, items: range) -> list[T]:
        started, responses = self._rounds[key]
        if items.stop >= started.stop:
            del self._rounds[key]
        return responses.result()[items.start - started.start : items.stop - started.start]

    def wait(self) -> None:
        wait([responses for _, responses in self._rounds.values()])


class Gate:
    """Lets any number of requests be under way, except while it is closed."""

    def __init__(self) -> None:
        self._condition = threading.Condition()
        self._num_inside = 0
        self._is_closed = False

    @contextmanager
    def enter(self) -> Iterator[None]:
        with self._condition:
            self._condition.wait_for(lambda: not self._is_closed)
            self._num_inside += 1
        try:
            yield
        finally:
            with self._condition:
                self._num_inside -= 1
                self._condition.notify_all()

    def close(self) -> None:
        """Hold back new requests, and wait for those that are under way."""
        with self._condition:
            self._is_closed = True
            self._condition.wait_for(lambda: not self._num_inside)

    def open(self) -> None:
        with self._condition:
            self._is_closed = False
            self._condition.notify_all()

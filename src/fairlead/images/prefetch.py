"""Decodes and preprocesses images in threads, before the model needs them."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any

from fairlead.images.markers import ImageKey

MAX_THREADS = 8


class Prefetcher:
    """Calls ``load`` in threads. At most ``capacity`` results that are not needed yet are in memory."""

    def __init__(self, load: Callable[[ImageKey], dict[str, Any]], capacity: int) -> None:
        self._load = load
        self._capacity = capacity
        self._pool = ThreadPoolExecutor(min(MAX_THREADS, os.cpu_count() or 1), "fairlead-images")
        self._started: dict[ImageKey, Future[dict[str, Any]]] = {}
        self._waiting: dict[ImageKey, None] = {}

    def expect(self, keys: Iterable[ImageKey]) -> None:
        """Load these images next, in order and as there is room, in place of those that were expected before."""
        expected = dict.fromkeys(keys)
        for key in self._started.keys() - expected.keys():
            self._started.pop(key).cancel()
        self._waiting = {key: None for key in expected if key not in self._started}
        self._fill()

    def start(self, keys: Iterable[ImageKey]) -> None:
        """Load images that are about to be taken."""
        for key in keys:
            self._waiting.pop(key, None)
            if key not in self._started:
                self._started[key] = self._pool.submit(self._load, key)

    def take(self, key: ImageKey) -> dict[str, Any]:
        self._waiting.pop(key, None)
        future = self._started.pop(key, None)
        self._fill()
        # This thread does not wait behind the queue, and repeats a failed call in case threads were the cause.
        if future is None or future.cancel() or future.exception() is not None:
            return self._load(key)
        return future.result()

    def _fill(self) -> None:
        while self._waiting and len(self._started) < self._capacity:
            self.start([next(iter(self._waiting))])

"""The interface through which slow phases report their progress."""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterable, Iterator, Sized
from contextlib import AbstractContextManager, contextmanager
from typing import Protocol

Advance = Callable[[float], None]
"""Receives the number of newly completed items."""


class ShowProgress(Protocol):
    """Displays a phase while the block runs::

        with progress("tokenizing", total=len(records), unit="records") as advance:
            for record in records:
                advance(1)

    Without a ``total``, no remaining time is shown.
    """

    def __call__(
        self, phase: str, /, total: float | None = None, unit: str = ""
    ) -> AbstractContextManager[Advance]: ...


@contextmanager
def no_progress(phase: str, /, total: float | None = None, unit: str = "") -> Generator[Advance]:
    """Display nothing."""
    yield lambda _: None


def track_progress[Group: Sized](groups: Iterable[Group], shown: AbstractContextManager[Advance]) -> Iterator[Group]:
    """Yield each group, and advance the progress display by its length once it has been processed."""
    with shown as advance:
        for group in groups:
            yield group
            advance(len(group))

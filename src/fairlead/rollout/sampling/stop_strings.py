"""Detects stop strings in sampled responses.

The search uses decoded text, because a stop string can begin or end inside a token, and a token inside a character.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import compress

from fairlead.data.rendering.render import Renderer
from fairlead.errors import ConfigError


class Stops:
    """Watches ``rows`` responses as they grow. Raises ConfigError if a stop string is empty."""

    def __init__(self, renderer: Renderer, strings: Sequence[str], rows: int) -> None:
        if not all(strings):
            raise ConfigError(
                f"stop={list(strings)} contains an empty string, which would end every response at once",
                hint="remove it from the list",
            )
        self._tokenizer = renderer.tokenizer
        self._strings = strings
        self._structural_ids = renderer.structural
        # Every other token has at least one byte. One more is kept, because decoding may drop a leading space.
        self._window = max((len(text.encode()) for text in strings), default=0) + 1
        self._tails: list[list[int]] = [[] for _ in range(rows)]
        self.stopped: set[int] = set()

    def resume(self, row: int, ids: Sequence[int]) -> None:
        """Continue a response that already has these tokens, and no stop string."""
        self._tails[row] = [token for token in ids if token not in self._structural_ids][-self._window :]

    def add(self, rows: Sequence[int], tokens: Sequence[int]) -> list[bool]:
        """Append one token to each of the given rows, and return whether it completes a stop string."""
        for row, token in zip(rows, tokens, strict=True):
            if token not in self._structural_ids:
                self._tails[row] = [*self._tails[row][1 - self._window :], token]
        texts = self._tokenizer.batch_decode([self._tails[row] for row in rows], skip_special_tokens=False)
        has_stop = [any(text in tail for text in self._strings) for tail in texts]
        for row in compress(rows, has_stop):
            self.stopped.add(row)
            self._tails[row] = []  # An episode may continue in this row.
        return has_stop


def find_stop_length(renderer: Renderer, strings: Sequence[str], ids: Sequence[int]) -> int | None:
    """Return the number of tokens up to the end of the first stop string, or None if there is none."""
    stops = Stops(renderer, strings, 1)
    return next((index + 1 for index, token in enumerate(ids) if stops.add([0], [token])[0]), None)


def decode_until_stop(renderer: Renderer, strings: Iterable[str], ids: Sequence[int]) -> str:
    """Return the text of a response up to its first stop string."""
    text = renderer.text(ids)
    ends = [index for index in map(text.find, strings) if index >= 0]
    return text[: min(ends, default=len(text))].strip()

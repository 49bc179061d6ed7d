"""Stores the rows of a response with several turns as one sequence, in the form that sampled episodes have.

Tool results and user turns become inserts, which are read but carry no loss. If a template rewrites an earlier turn,
the conversation has several rows, and each further one becomes a branch that shares what it can with the one before.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import groupby, takewhile
from typing import NamedTuple

from fairlead.types import Insert, Inserts, interleave, split_branches


class MaskedRow(NamedTuple):
    ids: Sequence[int]
    mask: Sequence[bool]
    """Which tokens are in the loss."""

    @property
    def context_length(self) -> int:
        """The number of tokens before the first one in the loss."""
        return self.mask.index(True) if True in self.mask else len(self.mask)

    def cut(self, start: int, stop: int) -> MaskedRow:
        return MaskedRow(self.ids[start:stop], self.mask[start:stop])


def count_shared(first: Sequence[int], second: Sequence[int]) -> int:
    """Return the number of tokens with which both begin."""
    return sum(1 for _ in takewhile(lambda pair: pair[0] == pair[1], zip(first, second, strict=False)))


def join_rows(rows: Iterable[MaskedRow]) -> tuple[tuple[int, ...], Inserts]:
    """Return the tokens in the loss and the inserts between them. Context after a row's last such token is omitted."""
    trained: list[int] = []
    inserts: list[Insert] = []
    conversation: Sequence[int] = ()
    for row in rows:
        if True not in row.mask:
            continue
        stop = len(row.mask) - row.mask[::-1].index(True)
        first = row.context_length

        # A token in the loss is never shared, because each row has to predict its own.
        num_shared = count_shared(conversation, row.ids[:first])
        context = tuple(row.ids[num_shared:first])
        if num_dropped := len(conversation) - num_shared:
            inserts.append((len(trained), context, num_dropped))
        elif context:
            inserts.append((len(trained), context))

        for is_trained, positions in groupby(range(first, stop), key=row.mask.__getitem__):
            ids = tuple(row.ids[position] for position in positions)
            if is_trained:
                trained += ids
            else:
                inserts.append((len(trained), ids))
        conversation = row.ids[:stop]
    return tuple(trained), tuple(inserts)


def list_rows(trained: Sequence[int], inserts: Inserts) -> list[MaskedRow]:
    """Return the rows that `join_rows` has joined."""
    return [MaskedRow(*interleave(*branch)) for branch in split_branches(trained, inserts)]


def truncate_response(trained: Sequence[int], inserts: Inserts, length: int) -> tuple[tuple[int, ...], Inserts]:
    """Cut each row of a response after ``length`` tokens, including the inserted ones."""
    if not inserts:
        return tuple(trained[:length]), ()
    return join_rows(row.cut(0, length) for row in list_rows(trained, inserts))

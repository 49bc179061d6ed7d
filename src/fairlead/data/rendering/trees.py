"""Defines tokenised records, and the counts of the records that length limits truncated or dropped."""

from __future__ import annotations

import json
from array import array
from collections import Counter
from collections.abc import Callable, Hashable, Iterable, Sequence
from dataclasses import dataclass, field
from enum import Enum, auto
from itertools import accumulate, pairwise
from typing import Any, cast

from fairlead.data.rendering.branches import MaskedRow, count_shared, join_rows, list_rows, truncate_response
from fairlead.types import Inserts, Ranking, Record

# These drop reasons are stored as keys in run manifests, so their text must not change.
NOT_TRAINED_ON = "the response is marked as not to be trained on"
EMPTY_PROMPT = "the prompt has no tokens"
PROMPT_TOO_LONG = "prompt longer than {limit} tokens"
IDENTICAL_PAIR = "both sides cut to the same tokens"
IDENTICAL_RESPONSES = "two responses cut to the same tokens"


class LengthLimit(Enum):
    """A length limit that can cause a record to be dropped."""

    PROMPT = auto()
    """The prompt alone exceeds `Renderer.max_prompt_length`."""
    TOTAL = auto()
    """Truncating to `Renderer.max_length` made two different responses identical."""


class Tree:
    """The token ids of a prompt and of the responses that continue it.

    The loss covers all response tokens, and the prompt tokens that ``prompt_mask`` marks. An empty mask marks none.
    A response with several turns has ``inserts``: tokens between its own that are read but are not in the loss.
    The ids are stored as 32-bit arrays to save memory, and each property access converts them to a new tuple.
    """

    __slots__ = ("_inserts", "_mask", "_prompt", "_responses")

    def __init__(
        self,
        prompt: Sequence[int],
        responses: Iterable[Sequence[int]],
        prompt_mask: Sequence[bool] = (),
        inserts: Sequence[Inserts] = (),
    ) -> None:
        self._prompt = array("i", prompt)
        self._mask = bytes(prompt_mask)
        self._responses = tuple(array("i", ids) for ids in responses)
        self._inserts = tuple(inserts) if any(inserts) else ()

    @property
    def prompt(self) -> tuple[int, ...]:
        return tuple(self._prompt)

    @property
    def responses(self) -> tuple[tuple[int, ...], ...]:
        return tuple(map(tuple, self._responses))

    @property
    def prompt_mask(self) -> tuple[bool, ...]:
        return tuple(map(bool, self._mask))

    @property
    def inserts(self) -> tuple[Inserts, ...]:
        return self._inserts or ((),) * len(self._responses)

    @property
    def num_responses(self) -> int:
        return len(self._responses)

    @property
    def length(self) -> int:
        """The tokens of the prompt and of its longest response, which is what `data.max_length` limits."""
        return len(self._prompt) + max(self.response_lengths, default=0)

    @property
    def response_lengths(self) -> tuple[int, ...]:
        """The tokens of each response with its inserts, or of its longest branch."""
        if not self._inserts:
            return tuple(map(len, self._responses))
        responses = zip(self._responses, self._inserts, strict=True)
        return tuple(max(len(row.ids) for row in list_rows(*response)) for response in responses)

    @property
    def num_tokens(self) -> int:
        inserted = sum(len(insert[1]) for inserts in self._inserts for insert in inserts) if self._inserts else 0
        return len(self._prompt) + sum(map(len, self._responses)) + inserted

    def select(self, indices: Sequence[int]) -> Tree:
        """Return a tree with the same prompt and some of the responses."""
        return Tree(self._prompt, [self._responses[i] for i in indices], inserts=[self.inserts[i] for i in indices])

    def truncate(self, length: int) -> Tree:
        """Return a tree whose `length` is at most ``length``. The prompt stays whole."""
        if self.length <= length:
            return self
        room = length - len(self._prompt)
        cut = [truncate_response(*response, room) for response in zip(self._responses, self.inserts, strict=True)]
        return Tree(self._prompt, [ids for ids, _ in cut], self.prompt_mask, [inserts for _, inserts in cut])

    def to_bytes(self) -> bytes:
        """Encode a tree: the number of its parts, their sizes, and then the parts."""
        inserts = json.dumps(self._inserts).encode() if self._inserts else b""
        parts = [self._mask, inserts, self._prompt.tobytes(), *(ids.tobytes() for ids in self._responses)]
        return b"".join([array("i", [len(parts), *map(len, parts)]).tobytes(), *parts])

    @staticmethod
    def from_bytes(blob: bytes) -> Tree:
        start = 4 * (1 + array("i", blob[:4])[0])
        bounds = accumulate(array("i", blob[4:start]), initial=start)
        mask, stored, prompt, *responses = (blob[first:last] for first, last in pairwise(bounds))
        lists: list[Any] = json.loads(stored) if stored else []
        inserts = [tuple((position, tuple(ids), *dropped) for position, ids, *dropped in own) for own in lists]
        return Tree(prompt, responses, cast(Sequence[bool], mask), inserts)  # `array` reads bytes as its own memory.

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Tree) and all(getattr(self, name) == getattr(other, name) for name in Tree.__slots__)

    def __hash__(self) -> int:
        return hash((self._prompt.tobytes(), *(ids.tobytes() for ids in self._responses)))

    def __repr__(self) -> str:
        inserts = f", {self._inserts}" if self._inserts else ""
        return f"Tree({self.prompt}, {self.responses}, {self.prompt_mask}{inserts})"


def build_tree(responses: Sequence[Sequence[MaskedRow]]) -> Tree:
    """Return the tree of responses that are each given as whole rows. Its prompt is the context that all rows share."""
    rows = [row for own in responses for row in own]
    prompt = rows[0].ids[: min(row.context_length for row in rows)]
    start = min(count_shared(prompt, row.ids) for row in rows)
    joined = [join_rows(row.cut(start, len(row.ids)) for row in own) for own in responses]
    return Tree(prompt[:start], [ids for ids, _ in joined], inserts=[inserts for _, inserts in joined])


def count_tokens(trees: Iterable[Tree]) -> Sequence[int]:
    """Return the size of each tree, in four bytes per tree."""
    return array("i", (tree.num_tokens for tree in trees))


@dataclass(slots=True)
class LengthCounts:
    """The number of rows that were kept, how many of them were truncated (``cut``), and the drops by reason."""

    kept: int = 0
    cut: int = 0
    dropped: Counter[str] = field(default_factory=Counter[str])

    def add(self, other: LengthCounts) -> None:
        self.kept = self.kept + other.kept
        self.cut = self.cut + other.cut
        self.dropped = self.dropped + other.dropped


def count_truncation(
    record: Record, whole: Sequence[Hashable], truncated: Sequence[Hashable], counts: LengthCounts
) -> bool:
    """Count a record whose responses were cut. Return False if it is dropped, because they no longer differ."""
    num_distinct = len(set(whole)) if isinstance(record, Ranking) else len(truncated)
    if len(set(truncated)) < num_distinct:
        counts.dropped[IDENTICAL_PAIR if len(truncated) == 2 else IDENTICAL_RESPONSES] += 1
        return False
    counts.cut += list(truncated) != list(whole)
    return True


Rendered = tuple[list[Tree], list[int], LengthCounts]
"""The trees, the index of the record that each tree came from, and the length counts."""


@dataclass(frozen=True, slots=True)
class GivenSplit:
    """Records that the caller has read itself. Unless they are prompts, it has also rendered them."""

    records: Sequence[Any]
    trees: Sequence[Tree] = ()
    counts: LengthCounts = field(default_factory=LengthCounts)
    order: Callable[[int], Sequence[int]] | None = None
    """Returns the indices of the records in the order of an epoch."""
    mismatched: Sequence[Tree] = ()
    """For KTO: each prompt with the response to another one."""
    epoch_size: int | None = None
    """The number of records that an epoch trains on, if it leaves out the last ones of its order."""

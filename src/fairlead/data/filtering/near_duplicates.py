"""Finds near-duplicate records by the Jaccard similarity of their word n-grams. The result is exact, not an
estimate.
"""

from __future__ import annotations

import operator
import re
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

SHINGLE_SIZE = 5
"""The number of words per shingle, as for C4 (Lee et al. 2022, "Deduplicating Training Data Makes Language Models
Better").
"""
LEAF_SIZE = 8
"""A node of the index is divided when it has more records than this."""
MAX_COPIES = 256
"""The most nodes over which one record is spread, which bounds the memory of the index."""
_SIGNATURE_BITS = 36

# A word is a run of letters, digits and underscores. Each Han or kana character is a separate word.
_HAN = r"\u3040-\u30ff\u3400-\u4dbf\u4e00-\u9fff\uf900-\ufaff"
_WORD = re.compile(rf"[{_HAN}]|[^\W{_HAN}]+")
_MIX = np.uint64(0x9E3779B97F4A7C15)

Shingles = NDArray[np.uint64]
"""The distinct hashes of a text's shingles."""


def split_words(text: str) -> list[str]:
    """Split a text into lower-case words without punctuation. Each Han or kana character is a word."""
    return _WORD.findall(text.lower())


def near_duplicates(records: Sequence[Sequence[str]], similarity: float) -> set[int]:
    """Return the indices of the records that nearly duplicate an earlier record that is kept.

    A record is a sequence of texts, such as a prompt and its responses. Two records are near duplicates if they have
    the same number of texts and the shingles of each pair of texts have a Jaccard similarity of at least
    ``similarity``. Texts with fewer than SHINGLE words must be equal.

    Two sets that are this similar share one of their rarest elements (prefix filtering: Bayardo et al. 2007, "Scaling
    Up All Pairs Similarity Search"). Prompts of one template share many, so `_Node` applies that filter repeatedly.
    """
    if not records:
        return set()
    sets = [[_hash_shingles(text, position) for position, text in enumerate(texts)] for texts in records]
    phrase_keys = iter(_find_phrases([text for texts in sets for text in texts]))

    roots: defaultdict[int, _Node] = defaultdict(_Node)
    duplicates: set[int] = set()
    for index, texts in enumerate(sets):
        cursor = _Cursor.start(index, [next(phrase_keys) for _ in texts], similarity)
        if cursor is None:
            continue
        root = roots[len(texts)]
        if any(_are_similar(texts, sets[other], similarity) for other in root.find_candidates(cursor, set())):
            duplicates.add(index)
        else:
            root.add(cursor)
    return duplicates


def _find_phrases(texts: Sequence[Shingles]) -> list[NDArray[np.uint64]]:
    """Replace each shingle by the key of its phrase: all the shingles that occur in exactly the same texts.

    A template is then one phrase, and so is each value that fills it. The high bits of a key count those texts. If two
    phrases get the same key, that only adds candidates.
    """
    sizes = [len(text) for text in texts]
    _, inverse, counts = np.unique(np.concatenate(texts), return_inverse=True, return_counts=True)
    signatures = np.zeros(len(counts), np.uint64)
    labels = np.random.default_rng(0).integers(1 << _SIGNATURE_BITS, size=len(texts), dtype=np.uint64)
    np.add.at(signatures, inverse, np.repeat(labels, sizes))

    keys = (counts.astype(np.uint64) << np.uint64(_SIGNATURE_BITS)) + signatures % np.uint64(1 << _SIGNATURE_BITS)
    return np.split(keys[inverse], np.cumsum(sizes)[:-1])


class _Phrase(NamedTuple):
    key: int
    text: int
    """The position of its text in the record."""
    num_shingles: int


class _Cursor(NamedTuple):
    """A position in a record's phrases, rarest first. Each earlier one was either matched or skipped."""

    record: int
    phrases: Sequence[_Phrase]
    position: int
    slack: tuple[float, ...]
    """For each text, its share of the shingles that may differ, minus the skipped ones.

    A similarity of t allows (1 - t) / (1 + t) of the shingles of both texts to differ, so two slacks must add up to 0.
    """
    min_slack: Sequence[float]
    """A text that skips more than 1 - t of its shingles is not even similar to the rest of itself."""
    num_copies: int = 1

    @classmethod
    def start(cls, record: int, texts: Sequence[NDArray[np.uint64]], similarity: float) -> _Cursor | None:
        """Skip the shingles that no other text has. Return None if they rule out every match."""
        share = (1 - similarity) / (1 + similarity)
        shared = [keys[keys >= 2 << _SIGNATURE_BITS] for keys in texts]
        slack = [share * len(keys) - (len(keys) - len(kept)) + 1e-9 for keys, kept in zip(texts, shared, strict=True)]
        min_slack = [(share - (1 - similarity)) * len(keys) for keys in texts]
        if any(map(operator.lt, slack, min_slack)):
            return None

        counts = (Counter(keys.tolist()) for keys in shared)
        phrases = sorted(_Phrase(key, text, size) for text, each in enumerate(counts) for key, size in each.items())
        return cls(record, phrases, 0, tuple(slack), min_slack)

    def advance(self) -> tuple[dict[tuple[int, int], _Cursor], bool]:
        """Return the cursor after each phrase that could be the next match, and whether there may be no next match."""
        slack = list(self.slack)
        following: dict[tuple[int, int], _Cursor] = {}
        for position in range(self.position, len(self.phrases)):
            key, text, num_shingles = self.phrases[position]
            following[key, text] = _Cursor(self.record, self.phrases, position + 1, tuple(slack), self.min_slack)
            slack[text] -= num_shingles
            if slack[text] < self.min_slack[text]:
                return following, False
        return following, True

    def may_match(self, slack: Sequence[float]) -> bool:
        return min(map(operator.add, self.slack, slack), default=0) >= 0


@dataclass(slots=True)
class _Node:
    """The kept records that a record could resemble if the path to this node lists their rarest common phrases."""

    cursors: list[_Cursor] = field(default_factory=list[_Cursor])
    children: dict[tuple[int, int], _Node] | None = None
    slack: tuple[float, ...] = ()
    """The largest slack of any record in or below this node."""

    def find_candidates(self, cursor: _Cursor, seen: set[int]) -> Iterator[int]:
        if not cursor.may_match(self.slack):
            return
        for other in self.cursors:
            if other.record not in seen and cursor.may_match(other.slack):
                seen.add(other.record)
                yield other.record

        if self.children:
            for phrase, following in cursor.advance()[0].items():
                if phrase in self.children:
                    yield from self.children[phrase].find_candidates(following, seen)

    def add(self, cursor: _Cursor) -> None:
        self.slack = tuple(map(max, self.slack or cursor.slack, cursor.slack))
        if self.children is None:
            self.cursors.append(cursor)
            if len(self.cursors) > LEAF_SIZE:
                cursors, self.cursors, self.children = self.cursors, [], {}
                for each in cursors:
                    self.add(each)
            return

        following, may_end = cursor.advance()
        num_copies = cursor.num_copies * len(following)
        if may_end or num_copies > MAX_COPIES:  # Every search that passes this node then finds it.
            self.cursors.append(cursor)
            return
        for phrase, each in following.items():
            self.children.setdefault(phrase, _Node()).add(each._replace(num_copies=num_copies))


def _hash_shingles(text: str, position: int) -> Shingles:
    """Return the shingle hashes of a text. Its ``position`` in the record keeps prompts distinct from responses."""
    tokens = split_words(text)
    if len(tokens) < SHINGLE_SIZE:
        tokens = [text.strip()]
    hashes = np.fromiter(map(hash, tokens), np.int64, len(tokens)).view(np.uint64)
    size = min(SHINGLE_SIZE, len(tokens))
    mixed = np.full(len(tokens) - size + 1, position + 1, np.uint64)
    for start in range(size):
        mixed = mixed * _MIX + hashes[start : start + len(mixed)]
    return np.unique(mixed * _MIX)


def _are_similar(one: Sequence[Any], other: Sequence[Any], similarity: float) -> bool:
    return len(one) == len(other) and all(
        (shared := len(np.intersect1d(a, b, assume_unique=True))) >= similarity * (len(a) + len(b) - shared)
        for a, b in zip(one, other, strict=True)
    )

"""Finds repeated questions, and questions that must share a split, using only their keys."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import numpy
from numpy.typing import NDArray

from fairlead.data.sources import atomic_write

from .gather import KEYS

_KEYS_AT_ONCE = 1 << 21
REPEATED = -1
RESOLVED = numpy.dtype([("place", "i8"), ("split", "i1")])
"""The questions whose split is overridden, by global id (``place``). ``split`` is REPEATED for those to drop."""

Places = NDArray[numpy.int64]


def resolve(target: Path, questions: Sequence[Path], links: Sequence[Path]) -> dict[str, Any]:
    """Write the repeated questions, and those that move to another question's split, to ``TARGET.npy``.

    Among questions with the same prompt, the first by site and id is kept. Questions that are connected by duplicate
    links or identical prompts, directly or indirectly, take the split of the first one that is kept. Memory grows
    with the number of duplicates (about 300 bytes each), not with the number of questions.
    """
    keys = [path.with_suffix(".npy") for path in questions]
    edges = [numpy.load(path.with_suffix(".npy")) for path in links]
    repeated = [numpy.empty(0, numpy.int64)]
    for first, later in _find_equal_prompts(keys):
        repeated.append(later)
        edges.append(numpy.stack([first, later], axis=1))
    dropped = numpy.concatenate(repeated)
    resolved = numpy.empty(len(dropped), RESOLVED)
    resolved["place"] = dropped
    resolved["split"] = REPEATED
    moved = _find_moved_questions(numpy.concatenate([numpy.empty((0, 2), numpy.int64), *edges]), keys, dropped)
    resolved = numpy.concatenate([resolved, moved])
    with atomic_write(target.with_suffix(".npy")) as sink:
        numpy.save(sink, resolved[numpy.argsort(resolved["place"])])
    return {"moved": len(moved)}


def _find_equal_prompts(keys: Sequence[Path]) -> Iterator[tuple[Places, Places]]:
    """Yield two aligned arrays of global ids: the first question with each prompt, and its later repetitions."""
    total = sum(len(numpy.load(path, mmap_mode="r")) for path in keys)
    buckets = numpy.uint64(total // _KEYS_AT_ONCE + 1)
    for bucket in range(int(buckets)):
        chunks = [numpy.empty(0, KEYS)]
        for path in keys:
            part = numpy.load(path, mmap_mode="r")
            chunks.append(part[part["key"] % buckets == bucket])
        rows = numpy.concatenate(chunks)
        rows = rows[numpy.lexsort((rows["place"], rows["key"]))]
        is_first = numpy.ones(len(rows), bool)
        is_first[1:] = rows["key"][1:] != rows["key"][:-1]
        group = numpy.cumsum(is_first) - 1
        yield rows["place"][is_first][group[~is_first]], rows["place"][~is_first]


def _find_moved_questions(edges: NDArray[numpy.int64], keys: Sequence[Path], dropped: Places) -> NDArray[Any]:
    """Return the kept questions whose split differs from that of the first kept question in their component."""
    nodes, ends = numpy.unique(edges, return_inverse=True)
    groups = numpy.array(find_components(len(nodes), ends.reshape(-1, 2).tolist()), numpy.int64)
    chunks = [numpy.empty(0, KEYS)]
    for path in keys:
        part = numpy.load(path, mmap_mode="r")
        chunks.append(part[numpy.isin(part["place"], nodes) & ~numpy.isin(part["place"], dropped)])
    kept = numpy.concatenate(chunks)
    kept = kept[numpy.argsort(kept["place"])]
    group = groups[numpy.searchsorted(nodes, kept["place"])]
    _, first, group_index = numpy.unique(group, return_index=True, return_inverse=True)
    split = kept["split"][first][group_index]
    moved = numpy.empty(len(kept), RESOLVED)
    moved["place"] = kept["place"]
    moved["split"] = split
    return moved[split != kept["split"]]


def find_components(number: int, edges: Sequence[Sequence[int]]) -> list[int]:
    """Return a representative of the connected component of each of ``number`` nodes, using union-find."""
    parents = list(range(number))

    def find_root(node: int) -> int:
        while parents[node] != node:
            parents[node] = parents[parents[node]]
            node = parents[node]
        return node

    for one, other in edges:
        parents[find_root(one)] = find_root(other)
    return [find_root(node) for node in range(number)]

"""Lays out the prompts of a packed row so that a prefix shared by neighbours is computed only once.

Typical shared prefixes are a system message, few-shot examples, or the prompt of several responses.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise

import numpy as np

from fairlead.data.rendering.render import Tree
from fairlead.types import Inserts

MIN_SHARED_FRACTION = 0.1
"""The minimum fraction of a row's tokens that sharing must save, since attention over a shared prefix is slower."""


def common_prefix(before: Tree, tree: Tree) -> int:
    """Return the number of prompt tokens that ``tree`` can share with the tree before it.

    Tokens in the loss are never shared. The tree also keeps at least one masked token, which `TokenBatch.num_tokens`
    needs to distinguish a prompt from a response.
    """
    previous = _get_masked_prefix(before)
    current = _get_masked_prefix(tree)[:-1]
    differences = (i for i, (a, b) in enumerate(zip(previous, current, strict=False)) if a != b)
    size = next(differences, min(len(previous), len(current)))
    while 0 < size < len(current) and max(current[size - 1 : size + 1]) < 0:  # Two images may begin with the same id.
        size -= 1
    return size


def compute_prompt_positions(trees: Sequence[Tree], *, share: bool = True) -> list[tuple[np.ndarray, int]]:
    """Return, for each tree of a row, the indices of its prompt tokens and the index at which the tree ends."""
    shared = [0] * len(trees)
    if share:
        common = [0, *(common_prefix(*pair) for pair in pairwise(trees))]
        if sum(common) >= MIN_SHARED_FRACTION * sum(tree.num_tokens for tree in trees):
            shared = common
    positions: list[tuple[np.ndarray, int]] = []
    prompt = np.arange(0)
    end = 0
    for tree, size in zip(trees, shared, strict=True):
        prompt = np.concatenate([prompt[:size], np.arange(end, end + len(tree.prompt) - size)])
        end += tree.num_tokens - size
        positions.append((prompt, end))
    return positions


def link_branches(length: int, inserts: Inserts) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
    """Return the parent, the depth and the end of the subtree of each token of a response with branches.

    ``length`` includes the inserted tokens. Indices count from the response's start, and -1 is the end of the prompt.
    """
    drops: dict[int, int] = {}
    num_inserted = 0
    for position, ids, *dropped in inserts:
        if dropped:
            drops[position + num_inserted] = dropped[0]
        num_inserted += len(ids)

    parents = np.empty(length, np.int64)
    depths = np.empty(length, np.int64)
    ends = np.full(length, length)
    path: list[int] = []
    for index in range(length):
        for _ in range(drops.get(index, 0)):
            ends[path.pop()] = index
        parents[index] = path[-1] if path else -1
        depths[index] = len(path)
        path.append(index)
    return parents, depths, ends


def _get_masked_prefix(tree: Tree) -> tuple[int, ...]:
    """Return the prompt up to the first token that is included in the loss."""
    mask = tree.prompt_mask
    return tree.prompt[: mask.index(True)] if any(mask) else tree.prompt

"""Where the prompts of a packed row stand, when what neighbours begin with is computed once: a system text, examples,
the prompt of several responses."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise

import numpy as np

from fairlead.data.render import Tree
from fairlead.ops import numerics

LEAST_SAVED = 0.1
"""Share of a row's tokens that sharing must save: attention over a shared prefix costs more."""


def common_prefix(before: Tree, tree: Tree) -> int:
    """Tokens that ``tree`` can take from the prompt before it. None of them counts in a loss, and it keeps one that
    does not: by this `TokenBatch.num_tokens` tells a prompt from a response."""
    theirs, own = _uncounted(before), _uncounted(tree)[:-1]
    return next((at for at, (a, b) in enumerate(zip(theirs, own, strict=False)) if a != b), min(len(theirs), len(own)))


def prompt_places(trees: Sequence[Tree], *, share: bool = True) -> list[tuple[np.ndarray, int]]:
    """For each tree of a row, the indices of its prompt's tokens, and where the tree ends."""
    shared = [0] * len(trees)
    if share and numerics.current().shared_prefixes:
        common = [0, *(common_prefix(*pair) for pair in pairwise(trees))]
        if sum(common) >= LEAST_SAVED * sum(tree.num_tokens for tree in trees):
            shared = common
    found: list[tuple[np.ndarray, int]] = []
    prompt, end = np.arange(0), 0
    for tree, size in zip(trees, shared, strict=True):
        prompt = np.concatenate([prompt[:size], np.arange(end, end + len(tree.prompt) - size)])
        end += tree.num_tokens - size
        found.append((prompt, end))
    return found


def _uncounted(tree: Tree) -> tuple[int, ...]:
    """The prompt up to its first token that counts."""
    mask = tree.prompt_mask
    return tree.prompt[: mask.index(True)] if any(mask) else tree.prompt

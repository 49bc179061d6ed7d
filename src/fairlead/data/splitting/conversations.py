"""Finds the rows that belong to one conversation, as in a chat log with one row per turn."""

from __future__ import annotations

from array import array
from collections import Counter
from collections.abc import Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fairlead.data.splitting.heldout import prompt_key
from fairlead.data.splitting.variants import find_first_rows, identify_prompts
from fairlead.data.storage.lazy import select
from fairlead.types import Record, Text

MAX_BRANCHES = 4
MAX_BRANCH_SHARE = 0.1
"""An opening that more conversations continue than both limits allow, such as "Hi", does not make them one."""


def find_openers(records: Sequence[Any], *, joins_variants: bool = True) -> Sequence[Any]:
    """Return the first record of each one's conversation: that with the shortest prompt which begins its own.

    With ``joins_variants``, prompts that differ only in spacing, case or punctuation have the same opener.
    """
    openers = _list_openers(records)
    if joins_variants:
        first_variants = find_first_rows(identify_prompts(map(prompt_key, records)))
        openers = first_variants[openers[first_variants]]
    return select(records, openers.astype(np.int32))


def _list_openers(records: Sequence[Any]) -> NDArray[np.intp]:
    if not any(len(_hash_beginnings(record)) > 1 for record in records):
        return np.arange(len(records))

    beginnings = [_hash_beginnings(record) for record in records]
    row_by_prompt = {hashes[-1]: row for row, hashes in enumerate(beginnings) if hashes}
    continued = {beginning for hashes in beginnings for beginning in hashes[:-1]}
    last_rows = [row for prompt, row in row_by_prompt.items() if prompt not in continued]
    num_branches = Counter(beginning for row in last_rows for beginning in beginnings[row])
    limit = max(MAX_BRANCHES, MAX_BRANCH_SHARE * len(last_rows))

    openers = array("i")
    for row, hashes in enumerate(beginnings):
        earlier = (row_by_prompt[each] for each in hashes if each in row_by_prompt and num_branches[each] <= limit)
        openers.append(next(earlier, row))
    return np.array(openers, np.intp)


def _hash_beginnings(record: Record) -> Sequence[int]:
    """Hash the prompt up to each of its assistant turns, and then as a whole."""
    prompt = "" if isinstance(record, Text) else record.prompt
    if not prompt:
        return ()
    if isinstance(prompt, str):
        return (hash((0, "user", prompt)),)

    hashes = array("q")
    so_far = 0
    for turn in prompt:
        if turn["role"] == "assistant":
            hashes.append(so_far)
        so_far = hash((so_far, turn["role"], turn["content"]))
    hashes.append(so_far)
    return hashes

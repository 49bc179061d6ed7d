"""Reads and writes the files that keep the reference model's log-probabilities."""

from __future__ import annotations

import json
from bisect import bisect_right
from collections.abc import Mapping, Sequence
from contextlib import suppress
from itertools import accumulate
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from fairlead.data.sources import atomic_write
from fairlead.data.storage.cache import read_with_checksum, write_with_checksum
from fairlead.errors import DataError
from fairlead.utils import messages


def check_cache_entry(folder: Path, facts: dict[str, Any]) -> None:
    """Write ``facts`` to a new cache entry, or check them against an existing one."""
    path = folder / "facts.json"
    if path.is_file():
        stored: dict[str, Any] = {}
        with suppress(ValueError):
            stored = dict(json.loads(path.read_text("utf-8")))
        if stored != facts:
            differing = sorted(name for name in facts if stored.get(name) != facts[name])
            raise DataError(
                f"{folder} contains log-probabilities of another reference: {', '.join(differing)} differ",
                hint=f"remove {folder}, or set data.cache to another folder",
            )
        return
    try:
        with atomic_write(path) as file:
            file.write(json.dumps(facts, indent=1).encode())
    except DataError as error:
        messages.warn(f"warning: the reference log-probabilities are not cached: {error.message}")


def write_shard(path: Path, shard: Sequence[Sequence[Tensor]]) -> None:
    from safetensors.torch import save

    write_with_checksum(path, save(flatten(shard)))


def read_shard(path: Path, num_responses: Sequence[int]) -> list[list[Tensor]] | None:
    """Load a shard. Return None if it is missing or corrupt."""
    from safetensors.torch import load

    content = read_with_checksum(path)
    if content is None:
        return None
    flat = unflatten(load(content))
    return group_by_tree(flat, num_responses) if len(flat) == sum(num_responses) else None


def read_part(path: Path, num_responses: Sequence[int]) -> list[list[Tensor]]:
    """Load the values of the first trees of an unfinished shard."""
    from safetensors.torch import load

    content = read_with_checksum(path)
    if content is None:
        return []
    flat = unflatten(load(content))
    num_trees = bisect_right(list(accumulate(num_responses)), len(flat))
    return group_by_tree(flat, num_responses[:num_trees])


def flatten(shard: Sequence[Sequence[Tensor]]) -> dict[str, Tensor]:
    flat = [values for tree_logprobs in shard for values in tree_logprobs]
    return {"logprobs": torch.cat(flat), "lengths": torch.tensor([len(values) for values in flat])}


def unflatten(stored: Mapping[str, Tensor]) -> Sequence[Tensor]:
    return torch.split(stored["logprobs"], [int(length) for length in stored["lengths"]])


def group_by_tree(flat: Sequence[Tensor], num_responses: Sequence[int]) -> list[list[Tensor]]:
    return [list(flat[end - size : end]) for end, size in zip(accumulate(num_responses), num_responses, strict=True)]

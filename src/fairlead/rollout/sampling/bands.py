"""On a CPU, attention is bound by reading keys, so each band of a few slots reads only up to its longest row."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise

from fairlead.rollout.sampling.slot_attention import Band
from fairlead.rollout.sampling.slots import SlotCache

BAND = 8
MIN_SAVED_BYTES = 1 << 19
"""A band gets its own attention call only if that saves reading this much per layer."""


def plan_bands(lengths: Sequence[int], cache: SlotCache) -> tuple[Band, ...]:
    """Split rows, which are roughly sorted from long to short, into the groups that share an attention call."""
    token_bytes = cache.key_bytes // (max(1, len(cache.layers)) * cache.num_slots * cache.capacity)
    starts = [0]
    for start in range(BAND, len(lengths), BAND):
        saved_tokens = (max(lengths[starts[-1] : start]) - max(lengths[start:])) * (len(lengths) - start)
        if saved_tokens * token_bytes >= MIN_SAVED_BYTES:
            starts.append(start)
    borders = pairwise([*starts, len(lengths)])
    return tuple(Band(start, end, min(lengths[start:end]), max(lengths[start:end])) for start, end in borders)


def assign_slots(slots: Sequence[int | None], band: int) -> list[int]:
    """Return a slot for each row, so that the first ``band`` rows fill the first band, and so on.

    ``slots`` are the current slots, with None for a new row. A row that is already in its band does not move.
    """
    targets: list[int] = []
    for start in range(0, len(slots), band):
        members = slots[start : start + band]
        places = range(start, start + len(members))
        free = iter(sorted(set(places).difference(members)))
        targets += [slot if slot is not None and slot in places else next(free) for slot in members]
    return targets

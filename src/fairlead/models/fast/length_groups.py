"""Computes a padded batch in groups of rows of similar length, for models that cannot read packed rows.

This happens within one forward pass, so a loss still sees its whole micro-batch, and the two responses of a pair can
be in different groups.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from itertools import pairwise

import torch
from torch import Tensor

from fairlead.types import TokenBatch
from fairlead.utils import devices

MAX_PADDING = 0.15
"""The padding that is accepted, as a share of the real tokens. Less would take more, and smaller, passes."""
ROW_FIELDS = ("input_ids", "position_ids", "subtree_end", "previous", "loss_mask", "sequence_ids")


def group_by_length(lengths: Sequence[int]) -> list[list[int]]:
    """Return the row indices of each group. Groups are split where it saves most, until `MAX_PADDING` is met."""
    order = sorted(range(len(lengths)), key=lambda row: -lengths[row])
    descending = [lengths[row] for row in order]
    padding = max(lengths, default=0) * len(lengths) - sum(lengths)

    borders = sorted({0, len(lengths)})
    while padding > MAX_PADDING * sum(lengths):
        saved, border = max(
            ((descending[start] - descending[border]) * (end - border), border)
            for start, end in pairwise(borders)
            for border in range(start + 1, end)
        )
        borders = sorted([*borders, border])
        padding -= saved
    return [sorted(order[start:end]) for start, end in pairwise(borders)]


def compute_by_length(compute: Callable[[TokenBatch], Sequence[Tensor]], batch: TokenBatch) -> Sequence[Tensor]:
    """Return ``compute(batch)``, whose tensors are [B, K] or [B, T, K], up to the values at padding.

    ``compute`` may read only the `ROW_FIELDS` of its batch.
    """
    lengths: list[int] = ((batch.host or batch).subtree_end > 0).sum(1).tolist()
    groups = group_by_length(lengths)
    if len(groups) == 1:
        return compute(batch)

    device = batch.input_ids.device
    results: list[Tensor] = []
    for group in groups:
        rows = torch.tensor(group).to(device, non_blocking=devices.has_streams(device))
        width = max(lengths[row] for row in group)
        parts = compute(replace(batch, host=None, **{name: getattr(batch, name)[rows, :width] for name in ROW_FIELDS}))

        if not results:  # The first group has the longest row.
            results = [part.new_zeros(len(lengths), *part.shape[1:]) for part in parts]
        for result, part in zip(results, parts, strict=True):
            result[rows, : part.shape[1]] = part
    return results

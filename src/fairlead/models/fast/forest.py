"""Describes which tokens attend to which in a packed batch.

Each row is a forest: a shared prefix is stored once, and its continuations branch from it. The attention backends
read this structure as segments, a dense mask, a block mask or variable-length sequences.
"""

from __future__ import annotations

from bisect import bisect_right
from dataclasses import dataclass, field
from functools import cached_property
from itertools import groupby, pairwise
from typing import Any

import numpy as np
import torch
from torch import Tensor

from fairlead.errors import ModelError
from fairlead.models.fast import gpu_attention, recurrent
from fairlead.models.fast.fast_paths import FastPaths
from fairlead.models.fast.varlen import Span, Varlen
from fairlead.types import TokenBatch


@dataclass(frozen=True, slots=True)
class RowSegment:
    """A contiguous span of one row. Its tokens attend causally to one another, and to all the spans in ``path``."""

    row: int
    span: Span
    path: tuple[Span, ...]


@dataclass(eq=False)
class Forest:
    """The attention structure of a batch. Each derived representation is computed once and reused by all layers."""

    previous: Tensor
    """[B, T]. This field and the next two are those of `TokenBatch`."""
    subtree_end: Tensor
    position_ids: Tensor
    way: str = "auto"
    """The value of `model.attention`."""
    host: TokenBatch | None = None
    """A CPU copy of the batch, which can be read without a device synchronisation."""
    paths: FastPaths = field(default_factory=FastPaths)
    backends: set[str] = field(default_factory=set[str])
    """The backends that have computed attention for this batch."""
    _masks: dict[tuple[int, int | None], Tensor] = field(default_factory=dict[tuple[int, int | None], Tensor])
    _blocks: dict[int | None, Any] = field(default_factory=dict[int | None, Any])

    @classmethod
    def of(cls, batch: TokenBatch, way: str = "auto", paths: FastPaths | None = None) -> Forest:
        return cls(batch.previous, batch.subtree_end, batch.position_ids, way, batch.host, paths or FastPaths())

    @cached_property
    def segments(self) -> tuple[RowSegment, ...]:
        source = self.host or self
        rows = zip(source.previous.tolist(), source.subtree_end.tolist(), strict=True)
        return tuple(
            segment for row, (previous, ends) in enumerate(rows) for segment in _split_row(row, previous, ends)
        )

    @cached_property
    def cuts(self) -> tuple[tuple[int, ...], ...]:
        """For each row, the sizes of the pieces that result from splitting it at every span boundary."""
        height, width = self.previous.shape
        borders: list[set[int]] = [{0, width} for _ in range(height)]
        for segment in self.segments:
            borders[segment.row] |= {border for span in (segment.span, *segment.path) for border in span}
        return tuple(tuple(b - a for a, b in pairwise(sorted(row))) for row in borders)

    @property
    def sequences(self) -> list[list[Span]]:
        """The spans that each segment attends to in the flattened batch. A row's padding is one more sequence."""
        width = self.previous.shape[1]
        sequences: list[list[Span]] = []
        for row, segments in groupby(self.segments, lambda segment: segment.row):
            in_row = [[*segment.path, segment.span] for segment in segments]
            if (length := in_row[-1][-1][1]) < width:
                in_row.append([(length, width)])
            sequences += [[(row * width + start, row * width + end) for start, end in spans] for spans in in_row]
        return sequences

    @cached_property
    def varlen(self) -> Varlen:
        return Varlen.of(self.sequences).to(self.previous.device)

    @cached_property
    def _layout(self) -> recurrent.Layout:
        sequences = [np.concatenate([np.arange(*span) for span in spans]) for spans in self.sequences]
        build = recurrent.Layout.join if self.paths.uses(recurrent.BOUNDARIES) else recurrent.Layout.pad_right
        return build(sequences, self.previous.numel(), self.position_ids.device)

    def mix(self, mixer: recurrent.Mixer, hidden: Tensor) -> Tensor:
        """Compute a recurrent layer for each of the `sequences` separately."""
        return self._layout.mix(mixer, hidden)

    def mask(self, index: int, window: int | None) -> Tensor | None:
        """Return the boolean mask [queries, keys] of a segment, or None if it is a plain causal mask."""
        segment = self.segments[index]
        start, end = segment.span
        positions = self.position_ids[segment.row]
        if not segment.path and (window is None or end - start <= window):
            return None
        if (index, window) not in self._masks:
            size = end - start
            prefix_length = sum(b - a for a, b in segment.path)
            mask = torch.ones(size, prefix_length + size, dtype=torch.bool, device=positions.device).tril(prefix_length)
            if window is not None:
                keys = torch.cat([positions[a:b] for a, b in (*segment.path, segment.span)])
                mask &= positions[start:end, None] - keys[None] < window
            self._masks[index, window] = mask
        return self._masks[index, window]

    def dense(self, window: int | None) -> Tensor:
        """Return the boolean mask [B, 1, T, T], in which padding attends to itself. Raises ModelError if T > 4096."""
        width = self.previous.shape[1]
        if width > 4096:
            raise ModelError(
                f"a dense attention mask supports rows of up to 4096 tokens, but this row has {width}",
                hint="set model.attention=auto",
            )
        index = torch.arange(width, device=self.previous.device)
        mask = (index[:, None] >= index) & (index[:, None] < self.subtree_end[:, None])
        if window is not None:
            mask &= self.position_ids[:, :, None] - self.position_ids[:, None] < window
        return (mask | torch.eye(width, dtype=torch.bool, device=mask.device)).unsqueeze(1)

    def blocks(self, window: int | None) -> Any:
        """Return the BlockMask for flex attention."""
        if window not in self._blocks:
            self._blocks[window] = gpu_attention.build_block_mask(self.subtree_end, self.position_ids, window)
        return self._blocks[window]

    def pieces(self, states: Tensor) -> list[dict[int, tuple[Tensor, int]]]:
        """Split ``states`` [B, heads, T, D] at `cuts`. For each row, map start to (piece [1, heads, size, D], end).

        A single split has a single backward pass. Slicing each span would allocate and add one full gradient per
        slice.
        """
        rows: list[dict[int, tuple[Tensor, int]]] = []
        for row, sizes in zip(states.split(1), self.cuts, strict=True):
            pieces: dict[int, tuple[Tensor, int]] = {}
            start = 0
            for piece in row.split(sizes, dim=2):
                pieces[start] = piece, start + piece.shape[2]
                start += piece.shape[2]
            rows.append(pieces)
        return rows


def _split_row(row: int, previous: list[int], ends: list[int]) -> list[RowSegment]:
    """Split a row wherever a token does not continue its neighbour. A first child extends its parent's segment."""
    length = ends.index(0) if 0 in ends else len(ends)
    starts = [index for index in range(length) if previous[index] < 0 or previous[index] != index - 1]
    segments: list[RowSegment] = []
    for span in pairwise([*starts, length]):
        predecessor = previous[span[0]]
        path: tuple[Span, ...] = ()
        if predecessor >= 0:
            parent = segments[bisect_right(starts, predecessor) - 1]
            path = (*parent.path, (parent.span[0], predecessor + 1))
        segments.append(RowSegment(row, span, path))
    return segments

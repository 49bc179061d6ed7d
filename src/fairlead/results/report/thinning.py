"""Reduces a long curve to the points that a chart needs, for the report and the studio."""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray

Floats = NDArray[np.float64]


def downsample(x: Floats, y: Floats, max_points: int) -> tuple[Floats, Floats]:
    """Downsample to at most ``max_points`` (4 or more), keeping both ends and each bucket's minimum and maximum."""
    if len(x) <= max_points:
        return x, y

    keep = {0, len(x) - 1}
    num_buckets = max_points // 2 - 1  # Each bucket adds up to two points to the two ends.
    for bucket in np.array_split(np.arange(len(x)), num_buckets):
        if np.isnan(y[bucket]).all():
            keep.add(int(bucket[0]))
        else:
            keep |= {int(bucket[np.nanargmin(y[bucket])]), int(bucket[np.nanargmax(y[bucket])])}

    index = sorted(keep)
    return x[index], y[index]

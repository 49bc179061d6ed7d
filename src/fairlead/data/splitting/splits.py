"""Assigns keys to splits and folds by hashing, so that equal keys are always assigned together."""

from __future__ import annotations

import hashlib
import json
import math
from collections.abc import Mapping

from fairlead.errors import ConfigError


def keyed_hash(seed: int, *parts: str | int) -> int:
    """Return 64 uniform bits that depend only on the seed and ``parts``, not on any generator state."""
    data = json.dumps([seed, *parts]).encode()
    return int.from_bytes(hashlib.blake2b(data, digest_size=8).digest(), "big")


def assign_split(key: str, shares: Mapping[str, float], seed: int) -> str:
    """Return the split of ``key``, sampled in proportion to ``shares``.

    Rows that must be in the same split must have the same key. Raises ConfigError if a share is negative or the
    shares do not sum to 1.
    """
    total = math.fsum(shares.values())
    if min(shares.values(), default=-1.0) < 0 or not math.isclose(total, 1.0, abs_tol=1e-9):
        raise ConfigError(f"split shares must be at least 0 and sum to 1, got {dict(shares)}")
    uniform = keyed_hash(seed, "split", key) / 2**64
    *others, last = (name for name, share in shares.items() if share > 0)
    for name in others:
        uniform -= shares[name]
        if uniform < 0:
            return name
    return last


def assign_fold(key: str, folds: int, seed: int) -> int:
    """Return the fold of ``key``, from 0 to ``folds - 1``. It is independent of the key's split."""
    if folds < 1:
        raise ConfigError(f"folds must be at least 1, got {folds}")
    return keyed_hash(seed, "fold", key) % folds

"""Tests for assigning keys to splits and folds with a seeded hash."""

from collections import Counter

import pytest

from fairlead.data.splitting.splits import assign_fold, assign_split, keyed_hash
from fairlead.errors import ConfigError


def test_the_hash_is_blake2b_of_a_json_list() -> None:
    # printf '[0, "a"]' | b2sum -l 64
    assert keyed_hash(0, "a") == 0x59F78A8C3662F0A7
    assert keyed_hash(7, "split", "café") == 0xF13D0EB493DA59B3
    assert keyed_hash(0, "\ud83d") != keyed_hash(0, "a", "b") != keyed_hash(0, "ab")


def test_splits_are_assigned_in_proportion_to_their_shares() -> None:
    shares = {"a": 0.5, "none": 0.0, "b": 0.3, "c": 0.2}
    counts = Counter(assign_split(f"prompt {number}", shares, seed=3) for number in range(10_000))
    # Standard deviations are 50, 46 and 40.
    assert abs(counts["a"] - 5000) < 250
    assert abs(counts["b"] - 3000) < 230
    assert abs(counts["c"] - 2000) < 200
    assert counts["none"] == 0


def test_the_split_of_a_key_is_deterministic_and_depends_on_the_seed() -> None:
    shares = {"a": 0.5, "b": 0.5}
    keys = [f"prompt {number}" for number in range(64)]
    first = [assign_split(key, shares, seed=0) for key in keys]
    assert first == [assign_split(key, shares, seed=0) for key in keys]
    assert first != [assign_split(key, shares, seed=1) for key in keys]


def test_folds_are_balanced_and_independent_of_the_splits() -> None:
    keys = [f"prompt {number}" for number in range(6000)]
    counts = Counter((assign_fold(key, 3, seed=0), assign_split(key, {"a": 0.5, "b": 0.5}, seed=0)) for key in keys)
    assert len(counts) == 6
    assert all(abs(number - 1000) < 150 for number in counts.values())  # deviation 29


@pytest.mark.parametrize("shares", [{}, {"a": 0.5}, {"a": 1.5, "b": -0.5}, {"a": float("nan")}])
def test_invalid_shares_and_fold_counts_are_rejected(shares: dict[str, float]) -> None:
    with pytest.raises(ConfigError, match="at least 0 and sum to 1"):
        assign_split("key", shares, seed=0)
    with pytest.raises(ConfigError, match="folds must be at least 1"):
        assign_fold("key", 0, seed=0)

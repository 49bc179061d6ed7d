"""Tests of the diversity metrics, as GEM-metrics defines them."""

from __future__ import annotations

import pytest

from fairlead.results.diagnostics.diversity import measure_diversity


def test_distinct_and_unique_ngrams_are_counted_over_all_texts_together() -> None:
    measured = measure_diversity(["a b a", "a b", "c"])
    assert measured["distinct_1"] == pytest.approx(3 / 6)  # a a a b b c
    assert measured["unique_1"] == 1  # c
    assert measured["distinct_2"] == pytest.approx(2 / 3)  # ab ba ab
    assert measured["unique_2"] == 1  # ba


def test_msttr_is_the_mean_over_complete_100_word_segments_of_the_concatenated_texts() -> None:
    """As in the GEM-metrics tests, one repeated word gives 1 / segment length and all distinct words give 1."""
    assert measure_diversity(["token " * 60, "token " * 60])["msttr_100"] == pytest.approx(0.01)
    assert measure_diversity([" ".join(map(str, range(250)))])["msttr_100"] == pytest.approx(1.0)
    mixed = " ".join(map(str, range(100))) + " token" * 199  # 100 distinct words, then 1; the rest is dropped.
    assert measure_diversity([mixed])["msttr_100"] == pytest.approx((1.0 + 0.01) / 2)


def test_short_texts_have_no_msttr_and_empty_texts_have_zero_diversity() -> None:
    assert "msttr_100" not in measure_diversity(["one two three"])
    assert measure_diversity(["", " "]) == {"distinct_1": 0.0, "distinct_2": 0.0, "unique_1": 0.0, "unique_2": 0.0}

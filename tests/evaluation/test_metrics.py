"""Tests of the evaluation metrics, their confidence intervals and their p-values."""

import math

import numpy as np
import pytest

from fairlead._compat.metrics import (
    bootstrap_interval,
    pair_accuracy,
    paired_difference,
    perplexity,
    ratio_interval,
    win_rate,
)
from fairlead.diagnostics.diversity import distinct_n
from fairlead.diagnostics.statistics import Estimate, correctness, sign_flip_p_value


def test_constant_data_have_a_zero_width_interval():
    assert bootstrap_interval([[2.5], [2.5, 2.5], [2.5]], seed=0) == Estimate(2.5, 2.5, 2.5, 3)


def test_samples_are_averaged_within_each_prompt_first():
    # The prompt means are 0 and 6. The mean of all four samples would be 1.5.
    estimate = bootstrap_interval([[0.0, 0.0, 0.0], [6.0]], seed=0)
    assert estimate.mean == 3.0
    assert estimate.n == 2


def test_the_bootstrap_resamples_whole_prompts():
    # Resampling two prompts with means 0 and 6 gives 0, 3 or 6, with probabilities 1/4, 1/2 and 1/4.
    estimate = bootstrap_interval([[0.0, 0.0], [6.0, 6.0]], seed=0)
    assert (estimate.low, estimate.high) == (0.0, 6.0)
    narrow = bootstrap_interval([[0.0, 0.0], [6.0, 6.0]], seed=0, level=0.4)
    assert (narrow.low, narrow.high) == (3.0, 3.0)


def test_an_interval_is_determined_by_the_seed():
    groups = [[float(i * i % 7)] for i in range(20)]
    assert bootstrap_interval(groups, seed=3) == bootstrap_interval(groups, seed=3)
    assert bootstrap_interval(groups, seed=3) != bootstrap_interval(groups, seed=4)


def test_one_prompt_has_a_mean_and_no_interval():
    assert bootstrap_interval([[1.0, 3.0]], seed=0).as_dict() == {"mean": 2.0, "low": None, "high": None, "n": 1}


def test_an_empty_list_of_prompts_is_an_error():
    with pytest.raises(ValueError, match="at least one prompt"):
        bootstrap_interval([], seed=0)


def test_about_95_percent_of_intervals_cover_the_true_mean():
    # The two samples of a prompt are correlated, so an interval over samples would only cover about 83 %.
    rng, covered = np.random.default_rng(1), 0
    for trial in range(300):
        prompts = rng.normal(5.0, 2.0, size=(40, 1)) + rng.normal(0.0, 0.3, size=(40, 2))
        estimate = bootstrap_interval(prompts.tolist(), seed=trial, resamples=400)
        assert estimate.low is not None and estimate.high is not None
        covered += estimate.low <= 5.0 <= estimate.high
    assert 0.91 <= covered / 300 <= 0.98  # With 40 prompts, the bootstrap is too narrow by sqrt(39 / 40).


def test_the_interval_of_a_mean_is_1_96_standard_errors_wide():
    values = np.random.default_rng(2).normal(0.0, 1.0, 500)
    estimate = bootstrap_interval([[v] for v in values.tolist()], seed=0, resamples=4000)
    assert estimate.low is not None and estimate.high is not None
    expected = 2 * 1.96 * values.std() / math.sqrt(500)
    assert estimate.high - estimate.low == pytest.approx(expected, rel=0.05)


def test_a_ratio_is_the_ratio_of_sums_and_not_the_mean_of_ratios():
    assert ratio_interval([1.0, 3.0], [1.0, 9.0], seed=0).mean == pytest.approx(0.4)


def test_distinct_n_counts_ngrams_over_the_whole_set():
    # The texts have 3 distinct words out of 7, and 3 distinct bigrams (ab, ba, bc) out of 5.
    groups = [["a b a b"], ["a  b\nc"]]
    assert distinct_n(groups, 1).mean == pytest.approx(3 / 7)
    assert distinct_n(groups, 2).mean == pytest.approx(3 / 5)


def test_ngrams_do_not_span_responses():
    assert distinct_n([["a", "b"], ["c"]], 2).mean == 0.0


def test_the_distinct_n_interval_matches_a_hand_computed_jackknife():
    groups = [["a b a b"], ["a b c"], ["a"]]
    # All prompts have 3 distinct words out of 8. Leaving out one prompt gives {a b c}/4, {a b}/5 and {a b c}/7.
    without = [3 / 4, 2 / 5, 3 / 7]
    mean = sum(without) / 3
    error = math.sqrt(2 / 3 * sum((w - mean) ** 2 for w in without))
    estimate = distinct_n(groups, 1)
    assert estimate.mean == pytest.approx(3 / 8)
    assert estimate.low == pytest.approx(max(0.0, 3 / 8 - 1.959964 * error))
    assert estimate.high == pytest.approx(3 / 8 + 1.959964 * error)


def test_the_distinct_n_interval_covers_the_mean_over_new_prompts():
    rng = np.random.default_rng(0)
    words = [f"w{i}" for i in range(1000)]
    frequencies = 1 / np.arange(1, 1001)

    def sample_responses() -> list[list[str]]:
        lengths = rng.integers(5, 40, size=40)
        return [[" ".join(rng.choice(words, size=n, p=frequencies / frequencies.sum()))] for n in lengths]

    expected = np.mean([distinct_n(sample_responses(), 1).mean for _ in range(100)])
    covered = 0
    for _ in range(100):
        estimate = distinct_n(sample_responses(), 1)
        assert estimate.low is not None and estimate.high is not None
        covered += estimate.low <= expected <= estimate.high
    assert 0.88 <= covered / 100 <= 1.0


def test_a_tie_is_half_a_win():
    # On prompt 1, all sample pairs (1>0, 1=1, 2>0, 2>1) give 3.5 wins out of 4. Prompt 2 gives no wins.
    assert win_rate([[1.0, 2.0], [0.0, 0.0]], [[0.0, 1.0], [5.0, 5.0]], seed=0).mean == pytest.approx(3.5 / 8)


def test_a_run_wins_half_against_itself():
    scores = [[0.3, 0.1], [2.0, 2.0], [-1.0, 4.0]]
    assert win_rate(scores, scores, seed=0) == Estimate(0.5, 0.5, 0.5, 3)


def test_pair_accuracy_averages_over_pairs_and_resamples_prompts():
    margins, prompts = [1.0, 2.0, 0.0, -3.0], ["a", "a", "a", "b"]
    estimate = pair_accuracy(margins, prompts, seed=0)
    # Overall, 2.5 of 4 pairs are correct. The two prompts have accuracies 2.5/3 and 0/1.
    assert estimate.mean == pytest.approx(2.5 / 4)
    assert estimate.n == 4
    assert (estimate.low, estimate.high) == (0.0, pytest.approx(2.5 / 3))
    assert correctness(margins).tolist() == [1.0, 1.0, 0.5, 0.0]


def test_a_paired_difference_is_taken_item_by_item():
    # Both runs vary by 100 between items; their difference is always 1.
    ours, theirs = [101.0, 1.0, 51.0], [100.0, 0.0, 50.0]
    assert paired_difference(ours, theirs, ["a", "b", "c"], seed=0) == Estimate(1.0, 1.0, 1.0, 3)


def test_the_sign_flip_p_value_of_three_prompts_is_enumerated():
    # The observed sum is 6, and |+-1 +-2 +-3| reaches 6 in two of eight sign assignments.
    assert sign_flip_p_value([1.0, 2.0, 3.0], ["a", "b", "c"], seed=0) == pytest.approx(2 / 8)
    # The observed sum is 4. Four of the eight sums (+-6, +-4, +-2, 0, 0) have a magnitude of at least 4.
    assert sign_flip_p_value([-1.0, 2.0, 3.0], ["a", "b", "c"], seed=0) == pytest.approx(4 / 8)


def test_items_of_one_prompt_are_flipped_together():
    # The prompt sums are 3 and 1, and |+-3 +-1| >= 4 in two of four sign assignments.
    assert sign_flip_p_value([1.0, 2.0, 1.0], ["a", "a", "b"], seed=0) == pytest.approx(2 / 4)


def test_no_difference_has_a_p_value_of_one():
    assert sign_flip_p_value([0.0, 0.0], ["a", "b"], seed=0) == 1.0


def test_the_random_sign_flips_agree_with_the_binomial_tail():
    # With 15 positive and 5 negative differences, the two-sided sign test gives 2 sum_{k>=15} C(20, k) / 2^20 = 0.0414.
    differences = [1.0] * 15 + [-1.0] * 5
    exact = 2 * sum(math.comb(20, k) for k in range(15, 21)) / 2**20
    assert sign_flip_p_value(differences, range(20), seed=0) == pytest.approx(exact, abs=0.006)


def test_p_values_are_uniform_under_the_null_hypothesis():
    rng = np.random.default_rng(5)
    p_values = [sign_flip_p_value(rng.normal(size=10), range(10), seed=0) for _ in range(400)]
    assert np.mean(np.array(p_values) <= 0.1) == pytest.approx(0.1, abs=0.04)


def test_perplexity_is_exp_of_nats_per_token():
    # 8 ln 2 nats over 4 tokens give a perplexity of 4. The two texts have perplexities 2 and 8.
    estimate = perplexity([2 * math.log(2), 6 * math.log(2)], [2, 2], seed=0)
    assert estimate.mean == pytest.approx(4.0)
    assert (estimate.low, estimate.high) == (pytest.approx(2.0), pytest.approx(8.0))

"""Confidence intervals and p-values, compared with scipy, with hand computations and with simulated coverage."""

import math

import numpy as np
import pytest
from scipy import stats

from fairlead.results.diagnostics.diversity import distinct_n
from fairlead.results.diagnostics.plateau import mean_with_margin
from fairlead.results.diagnostics.statistics import (
    Estimate,
    correctness,
    estimate_change,
    estimate_mean,
    estimate_perplexity,
    estimate_proportion,
    find_direction,
    find_percentile_bounds,
    resample_prompts,
    sign_flip_p_value,
)
from fairlead.results.diagnostics.win_rates import compare_by_score, estimate_win_rate


@pytest.mark.parametrize("count", [2, 3, 10, 500])
def test_the_interval_of_a_mean_is_that_of_scipys_t_test(count):
    before, after = np.random.default_rng(count).normal(size=(2, count))
    estimate, change = estimate_mean(after), estimate_change(before, after)
    assert (estimate.low, estimate.high) == pytest.approx(stats.ttest_1samp(after, 0).confidence_interval())
    assert (change.low, change.high) == pytest.approx(stats.ttest_rel(after, before).confidence_interval())
    assert mean_with_margin([[value, math.nan] for value in after]) == pytest.approx(
        (after.mean(), estimate.high - after.mean())
    )


def test_constant_data_have_a_zero_width_interval():
    assert estimate_mean([2.5] * 3) == Estimate(2.5, 2.5, 2.5, 3)
    assert estimate_change([1.0, 7.0], [1.0, 7.0]) == Estimate(0.0, 0.0, 0.0, 2)


def test_the_items_of_a_prompt_count_as_one_observation():
    values = [0.3, 1.9, -0.4, 2.2]
    repeated = estimate_mean(np.repeat(values, 5), np.repeat(list("abcd"), 5))
    assert repeated.as_dict() == pytest.approx(estimate_mean(values).as_dict())


def test_one_prompt_has_a_mean_and_no_interval():
    assert estimate_mean([1.0, 3.0], ["a", "a"]).as_dict() == {"mean": 2.0, "low": None, "high": None, "n": 1}


def test_an_empty_list_of_prompts_is_an_error():
    with pytest.raises(ValueError, match="at least one prompt"):
        estimate_mean([])


def test_about_95_percent_of_intervals_cover_the_mean_of_correlated_samples():
    # The two samples of a prompt are correlated, so an interval over samples would only cover about 83 %.
    rng, prompts = np.random.default_rng(1), np.repeat(range(12), 2)
    samples = rng.normal(5.0, 2.0, size=(1000, 12, 1)) + rng.normal(0.0, 0.3, size=(1000, 12, 2))
    estimates = [estimate_mean(sample.ravel(), prompts) for sample in samples]
    assert np.mean([each.low <= 5.0 <= each.high for each in estimates]) == pytest.approx(0.95, abs=0.02)


@pytest.mark.parametrize("count", [8, 20, 100])
def test_the_interval_of_a_proportion_has_its_coverage_also_near_0_and_1(count):
    estimates = [estimate_proportion([1.0] * hits + [0.0] * (count - hits)) for hits in range(count + 1)]
    assert all(0 <= each.low <= each.mean <= each.high <= 1 and each.low < each.high for each in estimates)
    for share in (0.02, 0.1, 0.3, 0.5, 0.8, 0.95):
        covering = [hits for hits, each in enumerate(estimates) if each.low <= share <= each.high]
        assert stats.binom.pmf(covering, count, share).sum() > 0.92, share


def test_a_ratio_is_the_ratio_of_sums_and_not_the_mean_of_ratios():
    assert estimate_mean([1.0, 3.0], weights=[1.0, 9.0]).mean == pytest.approx(0.4)


def measure_win_rate(ours, theirs):
    return estimate_win_rate(
        compare_by_score(*([[("", s) for s in group] for group in side] for side in (ours, theirs)))
    )


def test_a_tie_is_half_a_win():
    # On prompt 1, all sample pairs (1>0, 1=1, 2>0, 2>1) give 3.5 wins out of 4. Prompt 2 gives no wins.
    assert measure_win_rate([[1.0, 2.0], [0.0, 0.0]], [[0.0, 1.0], [5.0, 5.0]]).mean == pytest.approx(3.5 / 8)


def test_a_run_wins_half_against_itself():
    scores = [[0.3, 0.1], [2.0, 2.0], [-1.0, 4.0]]
    assert measure_win_rate(scores, scores) == Estimate(0.5, 0.5, 0.5, 3)


def test_an_accuracy_averages_over_pairs_and_counts_them():
    outcomes = correctness([1.0, 2.0, 0.0, -3.0])
    assert outcomes.tolist() == [1.0, 1.0, 0.5, 0.0]
    assert estimate_proportion(outcomes, ["a", "a", "a", "b"]) == Estimate(2.5 / 4, 0.0, 1.0, 4)


def test_a_few_equal_gains_are_not_evidence_but_many_are():
    assert not estimate_change([0.0] * 3, [1.0] * 3).is_above(0)
    assert [find_direction(estimate_change([0.0] * 10, [sign] * 10)) for sign in (1.0, 0.0, -1.0)] == [1, 0, -1]
    assert find_direction(Estimate(1.0, 0.9, 1.1, 7)) == 0


def test_perplexity_is_exp_of_nats_per_token():
    # 6 ln 2 nats over 3 tokens give a perplexity of 4. The standard error is ln 2 / sqrt(3), and t is 4.303.
    estimate = estimate_perplexity([math.log(2) * bits for bits in (1, 2, 3)], [1, 1, 1])
    factor = 2 ** (4.302653 / math.sqrt(3))
    assert (estimate.mean, estimate.low, estimate.high) == pytest.approx((4.0, 4 / factor, 4 * factor))


def test_the_bootstrap_agrees_with_scipys_and_skips_undefined_resamples():
    values = np.random.default_rng(0).exponential(size=200)
    resampled = [weights @ values / 200 for weights in resample_prompts(200, seed=0)]
    expected = stats.bootstrap((values,), np.mean, method="percentile", random_state=0).confidence_interval
    assert find_percentile_bounds([*resampled, math.nan]) == pytest.approx(expected, abs=0.02)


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
    assert estimate.low == pytest.approx(max(0.0, 3 / 8 - 4.302653 * error))  # This is t with 2 degrees of freedom.
    assert estimate.high == pytest.approx(min(1.0, 3 / 8 + 4.302653 * error))


@pytest.mark.slow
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
    p_values = [sign_flip_p_value(rng.normal(size=10), range(10), seed=0) for _ in range(200)]
    assert np.mean(np.array(p_values) <= 0.1) == pytest.approx(0.1, abs=0.05)

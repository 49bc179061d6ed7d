"""The first epoch shows whether a preference is learned, on simulated predictions."""

from statistics import fmean

import numpy as np
import pytest

from fairlead.results.diagnostics.heldout import measure_length_baseline
from fairlead.results.diagnostics.learning import Prediction, assess_learning, find_contradicted

NUM_TRAINED = 3000 - 128


def simulate(accuracy, seed=0, size=NUM_TRAINED):
    is_right = np.random.default_rng(seed).random(size) < accuracy
    return [[Prediction(index, index, right - 0.5) for index, right in enumerate(is_right.tolist())]]


@pytest.mark.parametrize(("accuracy", "low", "high"), [(0.57, 0.9, 1.0), (0.5, 0.0, 0.05)])
@pytest.mark.parametrize("num_runs", [100, pytest.param(2000, marks=pytest.mark.slow)])
def test_a_weak_preference_is_detected_and_shuffled_labels_are_not(accuracy, low, high, num_runs):
    share = fmean(assess_learning(simulate(accuracy, seed)).is_learned for seed in range(num_runs))
    print(f"detected in {share:.1%}")
    assert low <= share <= high


def test_a_prompt_that_was_trained_on_is_no_evidence():
    steps = simulate(0.5, size=200)
    memorised = [each._replace(value=1.0) for each in steps[0]]
    assert assess_learning([*steps, *[memorised] * 5]) == assess_learning(steps)


@pytest.mark.parametrize(
    ("first", "last", "size", "would_help"), [(0.5, 0.85, 3000, True), (0.7, 0.7, 30000, False), (0.7, 0.7, 400, None)]
)
def test_more_labels_would_help_while_the_accuracy_rises(first, last, size, would_help):
    assert assess_learning(simulate(np.linspace(first, last, size), size=size)).would_more_labels_help is would_help


def test_without_a_reference_only_a_rise_shows_learning():
    assert fmean(assess_learning(simulate(0.7, seed), starts_at_chance=False).is_learned for seed in range(100)) <= 0.05
    assert assess_learning(simulate(np.linspace(0.55, 0.8, NUM_TRAINED)), starts_at_chance=False).is_learned


def test_labels_are_compared_with_each_other_whatever_their_balance_and_offset():
    labels = [Prediction(n, n, -5.0 + (n % 10 > 0), n % 10 > 0) for n in range(400)]
    assert assess_learning([labels]).estimate.mean == 1
    assert not assess_learning([[each._replace(value=3.0) for each in labels]]).is_learned
    assert list(find_contradicted([*labels, Prediction(400, 400, -3.0, False)])) == [400]


def simulate_with_lengths(accuracy, size, rng):
    """The longer response wins 60 % of the pairs, and the model disagrees with that rule on 30 %."""
    only_model = 0.15 + (accuracy - 0.6) / 2
    only_rule = 0.3 - only_model
    shares = {(1, 1): 0.6 - only_rule, (1, -1): only_model, (-1, 1): only_rule, (-1, -1): 0.4 - only_model}
    return rng.choice(list(shares), size, p=list(shares.values())).tolist()


@pytest.mark.parametrize(("accuracy", "low", "high"), [(0.64, 0.85, 1.0), (0.6, 0.0, 0.05)])
@pytest.mark.slow
def test_a_large_file_shows_a_small_lead_over_the_length_rule(accuracy, low, high):
    rng = np.random.default_rng(0)
    with_first_epoch, without = [], []
    for _ in range(1000):
        heldout = measure_length_baseline(*zip(*simulate_with_lengths(accuracy, 500, rng), strict=True), range(500))
        rows = enumerate(simulate_with_lengths(accuracy, 10_000, rng))
        learning = assess_learning([[Prediction(n, n, value, None, length) for n, (value, length) in rows]])
        with_first_epoch.append(not heldout.raises_doubt(learning))
        without.append(not heldout.raises_doubt(None))
    print(f"accepted in {fmean(with_first_epoch):.1%}, and on held-out rows in {fmean(without):.1%}")
    assert low <= fmean(with_first_epoch) <= high


def test_a_run_that_recorded_only_some_lengths_is_not_compared_with_them():
    (predictions,) = simulate(0.7)
    learning = assess_learning([predictions[:2000], [each._replace(length=1) for each in predictions[2000:]]])
    assert learning.is_learned
    assert learning.length_baseline is None

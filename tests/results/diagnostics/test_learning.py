"""The first epoch shows whether a preference is learned, on simulated predictions."""

from statistics import fmean

import numpy as np
import pytest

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

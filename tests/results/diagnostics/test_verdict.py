"""The statistics of the verdict, against SciPy, scikit-learn and simulated runs that learn nothing."""

import numpy as np
import pytest
from scipy import stats
from sklearn.metrics import roc_auc_score

from fairlead.results.diagnostics.heldout import compare_rows, decide
from fairlead.results.diagnostics.outcome import Result
from fairlead.results.diagnostics.wording import format_brief_verdict, format_change


def compare(kind, before, after, **columns):
    row = {"kind": kind, "prompts": list(range(len(before))), **columns}
    return compare_rows(row | {"values": before}, row | {"values": after})


def test_the_interval_is_the_paired_t_interval_and_repeating_a_prompt_does_not_narrow_it():
    before, after = np.random.default_rng(0).normal(size=(2, 15))
    expected = tuple(stats.ttest_rel(after, before).confidence_interval())
    for times in (1, 10):
        prompts = np.arange(15).repeat(times)
        change = compare("score", before.repeat(times), after.repeat(times), prompts=prompts).change
        assert (change.low, change.high) == pytest.approx(expected) and change.n == 15


def test_labels_are_compared_by_their_auc():
    rng = np.random.default_rng(0)
    labels, scores = rng.random(80) < 0.8, rng.normal(size=80).round()
    result = compare("policy_label", np.zeros(80), scores, labels=labels)
    assert (result.before, result.after) == pytest.approx((0.5, roc_auc_score(labels, scores)))


@pytest.mark.sample("policy_margin-8")
@pytest.mark.parametrize("count", [8, 20, 100])
@pytest.mark.parametrize("kind", ["score", "sparse", "policy_margin", "reward_margin", "policy_label"])
def test_noise_is_rarely_called_an_improvement(kind, count):
    rng, improved = np.random.default_rng(1), 0
    for _ in range(600):
        before, after = rng.normal(size=(2, count))
        if kind == "sparse":
            result = compare("score", before > 1, after > 1)
        elif kind == "policy_label":  # Most labels are good, and every response becomes more likely.
            result = compare(kind, before, after + 5, labels=np.arange(count) >= max(4, count // 10))
        else:
            result = compare(kind, before, after)
        improved += decide(result) == Result.IMPROVED
    assert improved <= 0.05 * 600


def test_each_verdict_is_reached():
    values = np.linspace(1, 2, 30)
    assert decide(compare("score", values, 2 * values)) == Result.IMPROVED
    assert decide(compare("nll", values, 2 * values)) == Result.WORSE
    assert decide(compare("score", values, values[::-1])) == Result.UNCHANGED
    assert decide(compare("score", values[:4], 2 * values[:4])) == Result.TOO_LITTLE


def test_a_consistent_but_tiny_change_is_not_an_improvement():
    values = np.linspace(1, 2, 100)
    assert decide(compare("nll", values, 0.9999 * values)) == Result.UNCHANGED
    assert decide(compare("policy_margin", values, values + 1e-4)) == Result.UNCHANGED


def test_a_reward_model_that_rises_from_an_unlucky_start_to_chance_has_not_improved():
    assert decide(compare("reward_margin", [-1] * 100, [1, -1] * 50)) == Result.UNCHANGED


def test_ten_correct_pairs_of_ten_leave_some_uncertainty():
    change = compare("policy_margin", [0] * 10, [1] * 10).change
    assert 0.5 + change.low == pytest.approx(stats.binomtest(10, 10).proportion_ci().low, abs=0.05)


def test_a_change_without_an_interval_is_not_printed():
    assert format_change({"metric": "loss", "before": 2.0, "after": 1.0, "change": {"mean": -1.0, "low": None}}) == ""


def test_the_brief_verdict_does_not_show_an_example_of_damage_twice():
    first, second = ({"prompt": prompt, "before": "Yes.", "after": "No, no, no."} for prompt in ("Why?", "How?"))
    text = format_brief_verdict({"result": "damaged", "responses": {"examples": [first]}}, [first, second])
    assert (text.count("Example: Why?"), text.count("Example: How?")) == (1, 1)

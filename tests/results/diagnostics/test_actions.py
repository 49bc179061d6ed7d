"""The verdict says when the reward's own held-out score fell in a run that had terms of Fairlead's."""

import pytest
from tests.results.diagnostics.measurements import build_row

from fairlead.results.diagnostics.actions import explain_falling_reward
from fairlead.results.diagnostics.runs import Run
from fairlead.results.tracking import RunDirectory


def explain(folder, gains, metric, values, listed=None):
    """The run is evaluated at the steps 0, 4 and 8, and ``values`` are those of the steps 1 to 8."""
    RunDirectory(folder).append("heldout.jsonl", [build_row(4 * index, gain) for index, gain in enumerate(gains)])
    metrics = [{"step": step, metric: value} for step, value in enumerate(values, 1)]
    run = Run("run", folder, {}, {}, {}, [], recipe={"train": {"interventions": listed}}, metrics=metrics)
    return explain_falling_reward(run)


AVOIDED = [-1.0] * 6 + [-0.25] * 2


@pytest.mark.parametrize(
    ("listed", "setting"),
    [
        (None, "[-repetition_penalty]"),
        (["+retention"], "[+retention, -repetition_penalty]"),
        (["kl_steering", "repetition_penalty"], "[kl_steering]"),
    ],
)
def test_a_penalty_that_the_policy_avoided_at_the_cost_of_its_reward_is_named(tmp_path, listed, setting):
    (warning,) = explain(tmp_path, [0, 2, 1], "interventions/repetition_penalty", AVOIDED, listed)
    assert warning.startswith("The reward's own held-out score fell from 3.47 at step 4 to 2.23 at step 8.")
    assert "a response lost 0.75 less to repetition_penalty" in warning and f"train.interventions={setting}" in warning


def test_a_term_of_the_loss_is_named_as_a_possible_cause(tmp_path):
    (warning,) = explain(tmp_path, [1, 0.5, 0], "loss/retention", [2.0] * 8)
    assert "at step 0 to" in warning and "had retention, which may be the cause" in warning


@pytest.mark.parametrize(
    ("gains", "metric", "values"),
    [
        ([0, 1, 2], "interventions/repetition_penalty", AVOIDED),
        ([0, 2, 1], "interventions/repetition_penalty", [0.0] * 8),
        ([0, 2, 1], "interventions/reward_bound", AVOIDED),
    ],
)
def test_nothing_is_said_without_a_fall_or_without_a_term_that_could_cause_it(tmp_path, gains, metric, values):
    assert explain(tmp_path, gains, metric, values) == []

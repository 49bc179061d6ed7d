"""How far the learning rate may rise to spend a KL budget."""

import pytest
from tests.run.interventions.units import build_setup

from fairlead.run.interventions import budget


@pytest.mark.parametrize(
    ("settings", "num_rounds", "factor"),
    [
        ({}, 12, 10),
        ({}, 40, 10),
        ({}, 100, 4),
        ({}, 900, 1),
        ({"optim.kl_budget": 8}, 900, 10),
        ({"grpo.reward": "runs/reward"}, 40, 2),
        ({"grpo.reward": ["runs/reward", "rule:numeric_answer"]}, 40, 2),
        ({"grpo.reward": "runs/reward"}, 900, 1),
        ({"grpo.reward": "runs/reward", "optim.kl_budget": 8}, 40, 10),
        ({"grpo.reward": [{"judge": "http://127.0.0.1:1/v1", "rubric": "Be kind."}]}, 40, 10),
    ],
)
def test_the_rate_rises_less_for_an_automatic_budget_in_a_long_run_or_with_a_reward_model(settings, num_rounds, factor):
    assert budget.choose_max_factor(build_setup("grpo", settings).stage, num_rounds) == factor


@pytest.mark.parametrize(("pace", "factor"), [("auto", 10), ("even", 1)])
def test_at_the_automatic_pace_the_rate_of_a_long_run_on_a_verifier_may_rise_as_in_a_short_run(pace, factor):
    stage = build_setup("grpo", {"grpo.pace": pace}).stage
    assert budget.choose_max_factor(stage, 900, has_verifier=True) == factor

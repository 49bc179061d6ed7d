"""The bounds that steering puts on the learning rate, for scripted movements of the policy."""

from types import SimpleNamespace

import pytest
from tests.run.interventions.units import build_evidence, build_rounds, build_setup

from fairlead.config.automatic import replace_chosen
from fairlead.run.interventions.budget import choose_floor
from fairlead.run.interventions.gatherer import EvidenceGatherer
from fairlead.run.interventions.kl_steering import KLSteering
from fairlead.training.kl_controller import MIN_FACTOR

EVEN = {"grpo.pace": "even", "optim.kl_budget": 8}


def steer(recipe, losses, *, kl=1e-9, first_step=1, **evidence):
    """Return the factor on the rate after one step per loss. The budget is 8 nats."""
    settings = EVEN if recipe == "grpo" else {"optim.kl_budget": 8, "optim.schedule": "constant"}
    steering = KLSteering(build_setup(recipe, settings, num_steps=20))
    evidence = {"rounds": build_rounds() if recipe == "grpo" else None} | evidence
    for step, loss in enumerate(losses, first_step):
        steering.decide(build_evidence(step, kl=kl, loss=loss, num_steps=20, **evidence))
    return steering.rate_factor


def test_the_rate_stops_growing_once_it_has_doubled_only_offline_and_under_retention():
    assert steer("dpo", [1.0] * 4) == steer("grpo", [1.0] * 4, is_restrained=True) == 1.5**2
    assert steer("grpo", [1.0] * 4) == 1.5**4


def test_only_an_offline_rate_falls_with_the_square_of_the_recent_loss():
    assert steer("dpo", [1.0, 1.0, 0.15]) == pytest.approx(0.25)
    assert steer("grpo", [1.0, 1.0, 0.15]) == 1.5**3


@pytest.mark.parametrize(
    "condition", [{"has_gradient": False}, {"rounds": build_rounds(has_signal=False)}, {"first_step": 14}]
)
def test_the_rate_does_not_grow_without_a_signal_or_late_in_the_run(condition):
    assert steer("grpo", [1.0] * 3, **condition) == 1.0


def test_a_spent_budget_leaves_only_the_floor():
    assert (steer("grpo", [1.0], kl=9.0), steer("grpo", [1.0], kl=9.0, floor=0.25)) == (MIN_FACTOR, 0.25)


@pytest.mark.parametrize(
    ("settings", "num_scores", "num_steps", "floor"),
    [
        ({"grpo.pace": "even"}, 2, 80, 0.25),
        ({"grpo.pace": "even"}, 9, 80, 0.0),
        ({"grpo.pace": "even"}, 2, 40, 0.0),
        (EVEN, 2, 80, 0.0),
        ({}, 2, 40, 0.5),
        ({"optim.kl_budget": 8}, 2, 40, 0.0),
    ],
)
def test_only_a_pass_fail_reward_learns_beyond_an_automatic_budget(settings, num_scores, num_steps, floor):
    stage = build_setup("grpo", settings).stage
    if "optim.kl_budget" not in settings:
        stage.recipe = replace_chosen(stage.recipe, {"optim.kl_budget": 8.0})
    rounds = build_rounds(distinct_scores=range(num_scores), has_verifier=num_scores <= 8)
    assert choose_floor(stage, rounds, 1, num_steps) == floor


@pytest.mark.parametrize(
    ("scores", "has_signal", "has_verifier"), [({1.0}, False, True), ({0.0, 1.0}, True, True), (range(20), True, False)]
)
def test_the_training_scores_tell_whether_a_function_is_a_verifier(scores, has_signal, has_verifier):
    rounds = SimpleNamespace(
        steps_per_round=1, responses_per_round=32, new_round=None, distinct_scores=set(scores), is_warming_up=False
    )
    stage = {"step": lambda: 1, "toolbox": None}
    setup = build_setup("grpo", {"grpo.reward": "module:function"}, rounds=rounds, stage=stage)
    gatherer = EvidenceGatherer(setup, measures_movement=False)

    evidence = gatherer.gather({"loss": 1.0}, 40, is_restrained=False)

    assert (evidence.rounds.has_signal, evidence.rounds.has_verifier) == (has_signal, has_verifier)


def test_a_change_of_the_rate_is_explained():
    action = KLSteering(build_setup("grpo", EVEN)).decide(build_evidence(1, kl=9.0))
    assert action.change == "changed the factor on the learning rate from 1 to 0.01"
    assert action.reason.startswith("the model has moved by 9 of 8 nats")

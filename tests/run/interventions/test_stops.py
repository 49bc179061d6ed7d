"""The rules by which an online run ends before its planned length."""

import json
import random

import pytest
from tests.run.interventions.units import build_evidence, build_rounds, build_setup

from fairlead.results.diagnostics.plateau import has_levelled_off
from fairlead.run.interventions.stop_at_budget import StopAtBudget
from fairlead.run.interventions.stop_at_plateau import StopAtPlateau
from fairlead.run.interventions.stop_on_harm import StopOnHarm
from fairlead.run.monitoring.harm import Harm

SETUP = build_setup("grpo", {"optim.kl_budget": 10})


@pytest.mark.parametrize(
    ("evidence", "reason"),
    [
        (build_evidence(20, kl=8.6), "the model has moved by 8.6 of the 10 nats of optim.kl_budget"),
        (build_evidence(20, kl=8.4), ""),
        (build_evidence(20, kl=20, floor=0.5), ""),
        (build_evidence(40, kl=20), ""),
        (build_evidence(20), ""),
    ],
)
def test_a_spent_budget_ends_a_run_unless_its_reward_may_exceed_it(evidence, reason):
    stop = StopAtBudget(SETUP)
    stop.decide(evidence)
    resumed = StopAtBudget(SETUP)
    resumed.load_state_dict(json.loads(json.dumps(stop.state_dict())))
    assert stop.stop_reason == resumed.stop_reason == reason


@pytest.mark.parametrize(
    ("looks", "has_verifier", "ends"), [("HHH", True, True), ("HH-HH", True, False), ("HHH", False, False)]
)
def test_harm_ends_a_run_on_a_verifier_only_if_it_lasts(looks, has_verifier, ends):
    stop = StopOnHarm(SETUP)
    rounds = build_rounds(has_verifier=has_verifier)
    for step, look in enumerate(looks, 1):
        stop.decide(build_evidence(step, rounds=rounds, harm=Harm("it declines" if look == "H" else "")))
    assert stop.stop_reason == ("in 3 looks in a row, it declines" if ends else "")


def find_last_round(scores):
    """Return the round after which a run with these mean scores ends."""
    stop = StopAtPlateau(SETUP)
    for step in range(1, len(scores) + 1):
        rounds = build_rounds(new=object(), means=scores[:step])
        if stop.decide(build_evidence(step, rounds=rounds, num_steps=len(scores))):
            break
    return step


def sample_scores(rates, seed, responses=512):
    """Return the mean of a pass/fail reward in each round."""
    rng = random.Random(seed)
    return [min(1.0, rng.gauss(rate, (rate * (1 - rate) / responses) ** 0.5)) for rate in rates]


def test_a_score_that_has_reached_its_maximum_ends_the_run():
    assert find_last_round([0.1, 0.3, 0.6, 0.9, *[1.0] * 36]) == 15


def test_a_score_that_never_rose_or_that_fell_has_not_levelled_off():
    assert not has_levelled_off([0.0] * 40, 5) and not has_levelled_off([1.0, 0.5, *[0.0] * 38], 5)
    assert not has_levelled_off([0.0, 0.0, *[1 - step / 100 for step in range(38)]], 5)


@pytest.mark.parametrize(
    "rates",
    [
        [0.52 + 0.08 * step / 120 for step in range(120)],
        [0.52 + 0.22 * step / 120 for step in range(120)],
        [0.02, 0.2, *(0.5 + 0.1 * step / 120 for step in range(118))],
        [0.02] * 60 + [0.02 + step / 80 for step in range(60)],
    ],
    ids=["slow", "steady", "slow after a format", "late"],
)
@pytest.mark.parametrize("responses", [32, 512])
def test_a_noisy_score_that_still_rises_does_not_end_the_run(rates, responses):
    assert [find_last_round(sample_scores(rates, seed, responses)) for seed in range(10)] == [120] * 10

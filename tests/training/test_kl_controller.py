"""Tests the KL controller on simulated policies whose response to the learning rate is known."""

import math
import random

import pytest

from fairlead.training.kl_controller import MAX_FACTOR, MIN_FACTOR, KLController, Movement


def simulate(speed, *, steps=40, budget=8.0, noise_floor=0.0, **options):
    """Move along a line at ``speed`` per unit of rate. Responses have 200 tokens. Return the KL and all factors."""
    controller, distance, factors, rng = KLController(), 0.0, [], random.Random(0)
    for step in range(1, steps + 1):
        move = speed * controller.factor * rng.uniform(0.5, 1.5)
        distance += move
        movement = Movement(distance**2 + 200 * noise_floor, move**2 / 200 + noise_floor)
        controller.update(movement, budget=budget, steps_taken=1, steps_left=steps - step, **options)
        factors.append(controller.factor)
    return distance**2, factors


@pytest.mark.parametrize("speed", [0.015, 0.1, 0.7])
@pytest.mark.parametrize("budget", [2.0, 8.0])
def test_the_budget_is_reached_whatever_the_initial_rate(speed, budget):
    assert simulate(speed, budget=budget)[0] == pytest.approx(budget, rel=0.1)


def test_rounding_noise_larger_than_a_step_does_not_stall_the_run():
    assert simulate(0.05, noise_floor=1e-3)[0] == pytest.approx(8, rel=0.1)


def test_the_rate_is_bounded():
    assert max(simulate(0.0)[1]) == MAX_FACTOR
    assert set(simulate(0.0, may_grow=False)[1]) == {1.0}
    assert set(simulate(1e3)[1]) == set(simulate(math.nan)[1]) == {MIN_FACTOR}


def test_a_floor_keeps_the_policy_moving_after_the_budget_is_spent():
    kl, factors = simulate(0.1, steps=400, floor=0.4)
    assert kl > 100 and min(factors) == 0.4


@pytest.mark.parametrize(("final_kl", "pace"), [(6, 20), (25, 60), (100, 60)])
def test_a_saturating_run_keeps_its_rate_far_below_the_budget_and_does_not_exceed_it(final_kl, pace):
    controller, progress, budget = KLController(), 0.0, 48
    for step in range(25, 900, 25):
        taken = min(25, step / 4)  # The warm-up.
        progress += taken * controller.factor
        kl = final_kl * (1 - math.exp(-progress / pace)) ** 2
        options = {"steps_taken": taken, "steps_left": 900 - step, "may_grow": False, "saturates": True}
        controller.update(Movement(kl, 0.0), budget=budget, **options)
        assert controller.factor == 1 or step > 25
    assert kl == pytest.approx(min(final_kl, budget), rel=0.1)

"""The rules of `optim.kl_budget` that steering and its measurements share."""

from __future__ import annotations

import math

from fairlead.algorithms.settings.tuning import KL_BUDGET, ROUNDS
from fairlead.algorithms.shared.context import RunContext
from fairlead.config.automatic import chosen_values
from fairlead.results.diagnostics.heldout import MAX_VERIFIABLE_SCORES
from fairlead.rollout.rewards.settings import has_learned_reward
from fairlead.run.interventions.catalog import Job
from fairlead.run.interventions.evidence import RoundEvidence
from fairlead.training.kl_controller import MAX_FACTOR

MEASUREMENTS = 40
"""An online run can be measured after each round, and about this many times if it has fewer rounds."""
OFFLINE_MEASUREMENTS = 20
MAX_OFFLINE_INTERVAL = 25
"""An offline run can be measured about 20 times, but at least every 25 steps."""
PROBE_SHARE = 0.15
"""The measurements may read this many tokens per trained token. Training on a token, with sampling it or with its
reference, takes about four times as long as reading it, so they take about 4 % of the time.
"""
MIN_MEASUREMENTS = 8
"""With fewer, the rate could not rise far enough in the first part of a run."""
MAX_REWARD_MODEL_FACTOR = 2.0
"""A reward model is right only near the responses that it was trained on, so a run should not hurry away."""
VERIFIED_FACTOR = 0.5
"""A run with a verifier keeps up to this share of its initial rate when it has used its automatic budget."""


def get_budget(stage: RunContext) -> float:
    return stage.recipe.optim.kl_budget or KL_BUDGET


def is_strict(stage: RunContext) -> bool:
    """Return whether the user chose the budget. Such a budget also limits a run with a verifier."""
    return stage.recipe.optim.kl_budget is not None and "optim.kl_budget" not in chosen_values(stage.recipe)


def exempts_verifier(stage: RunContext) -> bool:
    """Return whether the budget would not limit the run, however short, if its reward were a verifier."""
    is_allowed = stage.recipe.common.pace == "auto" and not is_strict(stage)
    return is_allowed and not has_learned_reward(stage.recipe, stage.objects)


def choose_max_factor(stage: RunContext, num_rounds: float, *, has_verifier: bool = False) -> float:
    """Return how far the rate may rise. An automatic budget is not worth spending at any price.

    A higher rate gets a short run to its goal in time. A long run gets there anyway, and a rate that then rises to
    spend the rest of its budget only adds noise. A verifier is an exception, because its maximum is worth reaching.
    """
    if is_strict(stage) or (has_verifier and exempts_verifier(stage)):
        return MAX_FACTOR

    # A run of up to `ROUNDS` rounds gets the whole factor. Beyond that, it falls in inverse proportion to the length.
    factor = MAX_FACTOR * ROUNDS / max(num_rounds, ROUNDS)
    factor = max(1.0, factor)
    if Job(stage.recipe, stage.objects).has_reward_model:
        return min(factor, MAX_REWARD_MODEL_FACTOR)
    return factor


def choose_interval(num_steps: int, steps_per_round: int | None) -> int:
    """Return the least number of steps between two measurements of the KL. An offline run has no rounds."""
    if steps_per_round is None:
        return min(math.ceil(num_steps / OFFLINE_MEASUREMENTS), MAX_OFFLINE_INTERVAL)
    return min(math.ceil(num_steps / MEASUREMENTS), steps_per_round)


def schedule_measurements(num_steps: int, interval: int, run_size: float) -> list[int]:
    """Return the steps after which the KL is measured. ``run_size`` is the run's tokens in units of the probe's.

    Half of them are in the first quarter, because a rate that is far too high or too low must be corrected early.
    """
    count = max(MIN_MEASUREMENTS, int(PROBE_SHARE * run_size))
    steps = {interval}
    for index in range(1, count + 1):
        share_of_run = (index / count) ** 2
        num_intervals = math.ceil(num_steps * share_of_run / interval)
        steps.add(interval * num_intervals)
    return sorted(steps)


def choose_floor(stage: RunContext, rounds: RoundEvidence, interval: int, num_steps: int) -> float:
    """Return the factor on the rate that remains when the budget is spent. A verifier's maximum is worth reaching."""
    if rounds.has_verifier and exempts_verifier(stage):
        return VERIFIED_FACTOR

    is_pass_fail = 1 < len(rounds.distinct_scores) <= MAX_VERIFIABLE_SCORES
    if is_strict(stage) or not is_pass_fail:
        return 0.0

    # At any other pace, only a run with more than `MEASUREMENTS` rounds goes beyond its budget.
    later_share = 1 - MEASUREMENTS * interval / num_steps
    return max(0.0, VERIFIED_FACTOR * later_share)

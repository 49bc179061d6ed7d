"""Tests of `grpo.scale=per_reward`, which is GDPO (Liu et al. 2026)."""

from statistics import fmean, stdev

import pytest
import torch
from tests.tiny import CPU, build_tiny_tokenizer

from fairlead.algorithms import grpo
from fairlead.algorithms.shared.online.reward_shaping import Shaper
from fairlead.data.rendering.render import Renderer, Tree
from fairlead.rollout.collect import Experience
from fairlead.rollout.rewards import open_reward
from fairlead.run.interventions.catalog import Job, choose_interventions, warn_of_obstacles
from fairlead.run.settings.resolve import resolve
from fairlead.types import Prompt, Rollout

GROUP_SIZE = 3
PARTS = {"correct": [1.0, 0.0, 0.0, 1.0, 1.0, 1.0], "short": [-90.0, -20.0, -35.0, -10.0, -60.0, -15.0]}
WEIGHTS = {"correct": 1.0, "short": 0.3}


def sum_rewards(parts):
    return [sum(WEIGHTS[name] * values[index] for name, values in parts.items()) for index in range(2 * GROUP_SIZE)]


def estimate_advantages(parts, scores=None, weights=WEIGHTS):
    experience = Experience(
        [Tree((5,), ((7,),) * GROUP_SIZE)] * 2,
        {"behaviour_logprobs": [torch.zeros(1)] * 2 * GROUP_SIZE},
        torch.tensor(scores or sum_rewards(parts)),
        torch.ones(2 * GROUP_SIZE, dtype=torch.bool),
        {name: torch.tensor(values) for name, values in parts.items()},
    )
    settings = grpo.Settings(scale="per_reward", num_samples=GROUP_SIZE)
    targets = grpo.estimate(experience, Shaper(settings)(experience), settings=settings, weights=weights)
    return torch.cat(list(targets.tokens["advantages"])).tolist()


def standardise(values):
    deviation = stdev(values)
    return [(value - fmean(values)) / deviation if deviation else 0.0 for value in values]


def standardise_groups(values):
    return standardise(values[:GROUP_SIZE]) + standardise(values[GROUP_SIZE:])


def test_the_advantages_follow_the_formula_of_the_paper():
    expected = standardise(sum_rewards({name: standardise_groups(values) for name, values in PARTS.items()}))
    assert estimate_advantages(PARTS) == pytest.approx(expected, abs=1e-6)


def test_the_scale_of_a_reward_does_not_matter():
    scaled = PARTS | {"short": [1e4 * value + 3 for value in PARTS["short"]]}
    assert estimate_advantages(scaled) == pytest.approx(estimate_advantages(PARTS), abs=1e-5)


def test_a_single_reward_is_standardised_in_its_group_and_then_in_the_round():
    expected = standardise(standardise_groups(PARTS["short"]))
    assert estimate_advantages({}, PARTS["short"], weights=None) == pytest.approx(expected, abs=1e-6)


def test_a_response_to_which_a_reward_does_not_apply_gets_no_advantage_from_it():
    def correct(completions, **_):
        return [1.0] * 6

    def short(completions, **_):
        return [None, *PARTS["short"][1:]]

    renderer = Renderer(build_tiny_tokenizer(), template="plain", max_length=64)
    rollouts = [Rollout(Prompt(prompt), (3,), (4,), (-1.0,), True, "a") for prompt in "aaabbb"]
    scores = open_reward([correct, short], renderer, device=CPU)(rollouts)
    unscored, better, worse, *_ = estimate_advantages(scores.parts)
    assert unscored == pytest.approx(0, abs=1e-6) and better == pytest.approx(-worse) and better > 0


def test_equal_scores_give_no_advantage():
    assert estimate_advantages({"correct": [1.0] * 6, "short": [0.1] * 6}) == [0.0] * 6


def test_an_episode_whose_score_was_capped_for_a_timeout_does_not_profit_from_its_parts():
    scores = sum_rewards(PARTS)
    scores[3] = min(scores)
    assert estimate_advantages(PARTS)[3] > 0
    assert estimate_advantages(PARTS, scores)[3] < 0


@pytest.mark.parametrize(
    "settings",
    [
        {"reward_clip": 3.0},
        {"reward_scaling": "round"},
        {"missing_eos_penalty": 1.0},
        {"use_kl_loss": False, "kl_coef": 0.1, "kl_estimator": "k1"},
    ],
)
def test_a_setting_that_changes_the_sum_is_refused_by_name(settings):
    with pytest.raises(ValueError, match=f"{next(iter(settings))}.* changes the sum of the rewards"):
        grpo.Settings(scale="per_reward", **settings)


def test_no_intervention_changes_the_sum():
    settings = ["grpo.reward=runs/reward", "grpo.scale=per_reward", "train.interventions=+repetition_penalty"]
    job = Job(resolve("grpo", settings).recipe)
    assert {"reward_bound", "repetition_penalty", "off_topic_penalty"}.isdisjoint(choose_interventions(job))
    (warning,) = warn_of_obstacles(job)
    assert "repetition_penalty" in warning and "scale=per_reward" in warning

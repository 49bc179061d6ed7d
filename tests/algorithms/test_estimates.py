"""Tests of the per-token advantages and returns that are estimated for responses of unequal length."""

from __future__ import annotations

from statistics import stdev
from typing import Any

import pytest
import torch
from torch import Tensor

from fairlead.algorithms import grpo, ppo, reinforce, rloo
from fairlead.algorithms.shared.online.reward_shaping import Shaper
from fairlead.data.rendering.render import Tree
from fairlead.rollout.buffer import concatenate
from fairlead.rollout.collect import Experience

LENGTHS = (3, 1, 2, 5)


def _make_experience(scores: list[float]) -> Experience:
    """Return an experience with two prompts and two responses per prompt."""
    trees = [Tree((5,), tuple((7,) * n for n in LENGTHS[:2])), Tree((6,), tuple((7,) * n for n in LENGTHS[2:]))]
    tokens = {
        "behaviour_logprobs": [torch.linspace(-2, -1, n) for n in LENGTHS],
        "reference_logprobs": [torch.full((n,), -1.25) for n in LENGTHS],
        "values": [torch.linspace(-0.5, 0.5, n) for n in LENGTHS],
    }
    return Experience(trees, tokens, torch.tensor(scores), torch.ones(4, dtype=torch.bool))


def _whiten(rows: list[Tensor]) -> Tensor:
    flat = torch.cat(rows)
    return (flat - flat.mean()) / flat.std(correction=0)


def test_ppo_whitens_advantages_over_response_tokens_and_ignores_padding() -> None:
    experience, settings = _make_experience([1.0, -2.0, 0.5, 3.0]), ppo.Settings(kl_coef=0.1)
    plain = settings.model_copy(update={"whiten_advantages": False})
    shaped = Shaper(settings)(experience)
    actual, raw = (ppo.estimate(experience, shaped, settings=each).tokens["advantages"] for each in (settings, plain))
    torch.testing.assert_close(torch.cat(list(actual)), _whiten(list(raw)))


def test_rewards_are_whitened_over_response_tokens_without_shifting_their_mean() -> None:
    experience = _make_experience([1.0, -2.0, 0.5, 3.0])
    settings = ppo.Settings(kl_coef=0.1, gae_lambda=1.0, whiten_rewards=True)
    shaped = Shaper(settings)(experience)
    std = float(torch.cat(shaped.ragged(shaped.rewards)).std(correction=0))
    returns = ppo.estimate(experience, shaped, settings=settings).tokens["returns"]
    for row, rewards in zip(returns, shaped.ragged(shaped.rewards), strict=True):
        torch.testing.assert_close(row, (rewards / std).flip(0).cumsum(0).flip(0))


def test_explained_variance_is_one_minus_the_residual_variance_ratio() -> None:
    experience, settings = _make_experience([1.0, -2.0, 0.5, 3.0]), ppo.Settings(kl_coef=0.1)
    estimate = ppo.estimate(experience, Shaper(settings)(experience), settings=settings)
    returns, values = torch.cat(list(estimate.tokens["returns"])), torch.cat(experience.tokens["values"])
    expected = 1 - float((returns - values).var() / returns.var())
    assert estimate.metrics["values/explained_variance"] == pytest.approx(expected, rel=1e-5)


def test_the_reinforce_baseline_is_the_mean_score_of_the_prompt() -> None:
    experience = _make_experience([1.0, -2.0, 0.5, 3.0])
    settings = reinforce.Settings(num_samples=2, kl_coef=0.0, group_baseline=True)
    estimate = reinforce.estimate(experience, Shaper(settings)(experience), settings=settings)
    centered_scores = [1.5, -1.5, -1.25, 1.25]
    expected = _whiten([torch.full((n,), score) for n, score in zip(LENGTHS, centered_scores, strict=True)])
    torch.testing.assert_close(torch.cat(list(estimate.tokens["advantages"])), expected)


@pytest.mark.parametrize(("scores", "expected"), [([3.0, 1.0], [1.0, -1.0]), ([3.0, 1.0, 0.0, 0.0], [1.0, -1.0, 0, 0])])
def test_rloo_normalizes_over_the_responses_of_the_round(scores: list[float], expected: list[float]) -> None:
    trees = [Tree((5,), ((7,), (8, 7))) for _ in scores[::2]]
    finished = torch.ones(len(scores), dtype=torch.bool)
    experience = Experience(trees, {"behaviour_logprobs": []}, torch.tensor(scores), finished)
    settings = rloo.Settings(num_samples=2, kl_coef=0.0, normalize_advantages=True)
    advantages = rloo.estimate(experience, Shaper(settings)(experience), settings=settings).tokens["advantages"]
    normalized = torch.tensor(expected) / torch.tensor(expected).std()
    torch.testing.assert_close(torch.stack([row[0] for row in advantages]), normalized)


@pytest.mark.parametrize(
    ("scale", "deviations"), [("group", [stdev([1, 0]), stdev([4, 0, 2])]), ("round", [stdev([1, 0, 4, 0, 2])] * 2)]
)
def test_grpo_divides_by_the_deviation_of_the_scored_responses(scale: Any, deviations: list[float]) -> None:
    trees, tokens = [Tree((5,), ((7,),) * 4)], {"behaviour_logprobs": [torch.zeros(1)] * 4}
    shares = [
        Experience(trees, tokens, torch.tensor(scores), torch.ones(4, dtype=torch.bool), unscored=unscored)
        for scores, unscored in (([1.0, 0.0, 0.5, 0.5], (2, 3)), ([2.0, 4.0, 0.0, 2.0], (0,)))
    ]
    experience = Experience.from_tensors(concatenate(shares).tensors())
    settings = grpo.Settings(num_samples=4, scale=scale, scale_epsilon=0.0)
    advantages = grpo.estimate(experience, Shaper(settings)(experience), settings=settings).tokens["advantages"]
    expected = torch.tensor([[0.5, -0.5, 0, 0], [0, 2, -2, 0]]) / torch.tensor(deviations)[:, None]
    torch.testing.assert_close(torch.cat(list(advantages)), expected.flatten())

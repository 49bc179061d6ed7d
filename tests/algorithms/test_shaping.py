"""Tests of how scores become per-token rewards: penalties, scaling, clipping, the KL term and per-round updates."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest
import torch

from fairlead.algorithms import grpo, ppo
from fairlead.algorithms.shared.online.reward_shaping import Moments, Shaper
from fairlead.data.rendering.render import Tree
from fairlead.rollout.collect import Experience


def _make_experience(**changes: Any) -> Experience:
    tokens = {
        "behaviour_logprobs": [torch.tensor([-1.0, -2.0, -0.5]), torch.tensor([-1.0, -1.0])],
        "reference_logprobs": [torch.tensor([-1.5, -1.0, -0.5]), torch.tensor([-3.0, -1.0])],
        "values": [torch.zeros(3), torch.zeros(2)],
        "entropy": [torch.ones(3), torch.ones(2)],
        "sampled_logprobs": [torch.tensor([-1.0, -2.0, -0.5]), torch.tensor([-1.0, -1.25])],
    }
    trees = [Tree((5,), ((6, 7, 1),)), Tree((5,), ((8, 9),))]
    experience = Experience(trees, tokens, torch.tensor([2.0, 1.0]), torch.tensor([True, False]))
    return replace(experience, **changes)


def test_shaped_rewards_contain_the_kl_penalty_and_the_score_at_the_last_token() -> None:
    settings = ppo.Settings(kl_coef=0.1, gae_lambda=1.0, whiten_advantages=False, missing_eos_penalty=0.5)
    shaped = Shaper(settings)(_make_experience())
    # The rewards are [-0.05, +0.10, 2.0] and [-0.2, 0.5]. With zero values, the advantage is the reward-to-go.
    tokens = ppo.estimate(_make_experience(), shaped, settings=settings).tokens
    torch.testing.assert_close(tokens["advantages"][0], torch.tensor([2.05, 2.10, 2.00]))
    torch.testing.assert_close(tokens["advantages"][1], torch.tensor([0.30, 0.50]))
    assert shaped.metrics["objective/kl"] == pytest.approx((-0.5 + 2.0) / 2)
    assert shaped.metrics["objective/scores"] == 1.5


@pytest.mark.parametrize(
    ("estimator", "rewards"),
    [("abs", [[-0.05, -0.10, 2.0], [-0.2, 1.0]]), ("k2", [[-0.0125, -0.05, 2.0], [-0.2, 1.0]])],
)
def test_the_kl_penalty_uses_the_requested_estimator(estimator: Any, rewards: list[list[float]]) -> None:
    shaped = Shaper(ppo.Settings(kl_coef=0.1, kl_estimator=estimator))(_make_experience())
    for row, expected in zip(shaped.ragged(shaped.rewards), rewards, strict=True):
        assert row.tolist() == pytest.approx(expected)
    assert shaped.metrics["objective/kl"] == pytest.approx(0.75)  # The logged metric always uses k1.


def test_a_dense_reward_is_assigned_to_its_tokens() -> None:
    dense = [torch.tensor([0.5, 0.5, 1.0]), torch.tensor([1.0, 0.0])]
    experience = _make_experience()
    experience.tokens["dense"] = dense
    shaped = Shaper(ppo.Settings(kl_coef=0.0, missing_eos_penalty=0.25))(experience)
    assert shaped.ragged(shaped.rewards)[0].tolist() == [0.5, 0.5, 1.0]
    assert shaped.ragged(shaped.rewards)[1].tolist() == [1.0, -0.25]


def test_merged_moments_equal_the_moments_of_all_values() -> None:
    values = torch.randn(50, generator=torch.Generator().manual_seed(0), dtype=torch.float64) * 3 + 100
    moments = Moments().add(values[:3]).add(values[3:40]) | values[40:]
    assert moments.mean == pytest.approx(float(values.mean()), abs=1e-10)
    assert moments.deviation == pytest.approx(float(values.std()), abs=1e-10)


def test_scores_are_scaled_by_the_running_std_and_then_clipped() -> None:
    shaper = Shaper(ppo.Settings(kl_coef=0.0, reward_scaling="running", reward_clip=2.0))
    first, second = torch.tensor([1.0, 3.0]), torch.tensor([11.0, 5.0])
    torch.testing.assert_close(shaper(_make_experience(scores=first)).scores, (first / first.std()).clamp(-2, 2))
    shaper.finish_round()
    expected = (second / torch.cat([first, second]).std()).clamp(-2, 2)
    torch.testing.assert_close(shaper(_make_experience(scores=second)).scores, expected)


def test_the_baseline_is_subtracted_after_clipping_and_the_raw_score_is_logged() -> None:
    settings = ppo.Settings(kl_coef=0.0, reward_clip=1.5, reward_baseline=0.5, missing_eos_penalty=0.25)
    shaped = Shaper(settings)(_make_experience())
    assert shaped.rewards.sum(1).tolist() == [1.0, 0.25]  # The scores are 2 and 1; the second is truncated.
    assert shaped.metrics["objective/scores"] == 1.5


def test_first_round_scaling_keeps_the_statistics_of_the_first_round() -> None:
    shaper = Shaper(ppo.Settings(kl_coef=0.0, reward_scaling="first", reward_center=True))
    first, second = torch.tensor([1.0, 3.0]), torch.tensor([11.0, 5.0])
    shaper(_make_experience(scores=first))
    shaper.finish_round()
    for _ in range(2):
        torch.testing.assert_close(shaper(_make_experience(scores=second)).scores, (second - 2) / first.std())
        shaper.finish_round()


def test_the_kl_coefficient_updates_once_per_round_by_zieglers_rule() -> None:
    """With target 0.5 and KL 0.75 over 2 responses, the error is clipped to 0.2, so the factor is 1 + 0.2 * 2 / 10."""
    shaper = Shaper(ppo.Settings(kl_coef=0.1, adaptive_kl={"target": 0.5, "horizon": 10}))  # pyright: ignore
    for expected in (0.1, 0.104, 0.10816):
        for _ in range(3):  # Shaping the same round again must not update the coefficient.
            assert shaper(_make_experience()).metrics["objective/kl_coef"] == pytest.approx(expected)
        shaper.finish_round()
    again = Shaper(ppo.Settings(kl_coef=0.1, adaptive_kl={"target": 0.5, "horizon": 10}))  # pyright: ignore
    again.load_state_dict(shaper.state_dict())
    assert again(_make_experience()).metrics == shaper(_make_experience()).metrics


def test_a_kl_below_the_target_lowers_the_coefficient() -> None:
    shaper = Shaper(ppo.Settings(kl_coef=0.1, adaptive_kl={"target": 0.8, "horizon": 10}))  # pyright: ignore
    shaper(_make_experience())
    shaper.finish_round()
    assert shaper(_make_experience()).metrics["objective/kl_coef"] == pytest.approx(
        0.1 * (1 + (0.75 / 0.8 - 1) * 2 / 10)
    )


def test_a_kl_loss_is_not_also_subtracted_from_the_reward() -> None:
    shaped = Shaper(grpo.Settings(num_samples=2, use_kl_loss=True, kl_estimator="k3", kl_coef=0.5))(_make_experience())
    assert shaped.rewards.sum(1).tolist() == [2.0, 1.0]
    assert shaped.metrics["objective/kl"] == pytest.approx(0.75)


def test_the_running_std_is_restored_on_resume() -> None:
    settings = ppo.Settings(kl_coef=0.0, reward_scaling="running")
    after = _make_experience(scores=torch.tensor([9.0, 4.0]))
    shaper, resumed = Shaper(settings), Shaper(settings)
    shaper(_make_experience())
    shaper.finish_round()
    resumed.load_state_dict(shaper.state_dict())
    assert torch.equal(resumed(after).scores, shaper(after).scores)
    assert not torch.equal(Shaper(settings)(after).scores, shaper(after).scores)

"""REINFORCE++ (Hu et al. 2025): PPO's clipped surrogate without a value model."""

from __future__ import annotations

from fairlead.algorithms.settings.reinforce import Settings
from fairlead.algorithms.shared.online.group_baseline import compute_keep_mask, group_algorithm, loss_inputs
from fairlead.algorithms.shared.online.reward_shaping import ShapedRewards
from fairlead.algorithms.shared.online.rollout_source import RoundTargets
from fairlead.ops.masked import whiten
from fairlead.ops.returns import rewards_to_go
from fairlead.rollout.collect import Experience


def estimate(experience: Experience, shaped: ShapedRewards, *, settings: Settings) -> RoundTargets:
    """Use each token's reward-to-go, including the KL penalty and whitened over the round, as its advantage."""
    rewards = shaped.rewards
    if settings.group_baseline:
        rewards = shaped.subtract_group_means(experience.num_samples)

    # Without a value model, the mean return of the round is the baseline.
    returns = rewards_to_go(rewards, gamma=settings.gamma)
    advantages = whiten(returns, shaped.inside)

    tokens = {"advantages": shaped.ragged(advantages), **loss_inputs(experience, settings)}
    return RoundTargets(tokens, {}, compute_keep_mask(experience, settings))


ALGORITHM = group_algorithm("reinforce", Settings, estimate)

"""Group relative policy optimisation (Shao et al., "DeepSeekMath", 2024) and its variants.

- Dr. GRPO (Liu et al. 2025): ``scale=none loss_agg_mode=seq-mean-token-sum-norm``
- DAPO (Yu et al. 2025): ``clip_range_high=0.28 loss_agg_mode=token-mean drop_responses=[truncated] max_refills=3``
- GSPO (Zheng et al. 2025): ``importance_sampling_level=sequence clip_range=3e-4 clip_range_high=4e-4``
- CISPO (MiniMax 2025): ``policy_loss=cispo clip_range=1 clip_range_high=4 ratio_threshold=null
  loss_agg_mode=token-mean``
- GDPO (Liu et al. 2026): ``scale=per_reward``

These settings are in the ``grpo`` section.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

import torch
from torch import Tensor

from fairlead.algorithms.settings.grpo import Settings
from fairlead.algorithms.shared.context import RunContext
from fairlead.algorithms.shared.online.components import open_main_reward
from fairlead.algorithms.shared.online.group_baseline import group_algorithm, spread_advantages
from fairlead.algorithms.shared.online.reward_shaping import ShapedRewards
from fairlead.algorithms.shared.online.rollout_source import RolloutSource, RoundTargets
from fairlead.algorithms.shared.online.sampling import rollout_source
from fairlead.ops.returns import decoupled_advantages, group_advantages
from fairlead.rollout.collect import Experience
from fairlead.rollout.rewards.load import WeightedReward


def estimate(
    experience: Experience, shaped: ShapedRewards, *, settings: Settings, weights: Mapping[str, float] | None = None
) -> RoundTargets:
    """Subtract the mean reward of each prompt from its responses' rewards, and scale the result.

    ``weights`` has the weight of each of `Experience.parts`, if the reward is a weighted sum.
    """
    if settings.scale == "per_reward":
        rewards = _combine_rewards(experience, weights, settings.scale_epsilon)
    else:
        rewards = shaped.rewards.sum(1).view(-1, experience.num_samples)

    # The placeholders of unscored responses would lower the standard deviation, and so enlarge the update.
    is_scored = experience.is_scored.view_as(rewards)
    advantages = group_advantages(
        rewards, scale=settings.scale == "group", epsilon=settings.scale_epsilon, num_scored=is_scored.sum(1)
    ).flatten()
    if settings.scale in ("round", "per_reward"):
        # One divisor for all prompts does not magnify those whose responses hardly differ.
        round_std = (rewards[is_scored] if is_scored.sum() > 1 else rewards).std() + settings.scale_epsilon
        advantages = advantages / round_std.clamp(min=1e-8)
    return spread_advantages(advantages, experience, settings)


def _combine_rewards(experience: Experience, weights: Mapping[str, float] | None, epsilon: float) -> Tensor:
    """Return the weighted sum [P, K] of the rewards after standardising each within its prompt's group."""
    scores = experience.scores.view(-1, experience.num_samples)
    standardised = group_advantages(scores, scale=True, epsilon=epsilon)
    if not weights:
        return standardised

    parts = torch.stack([experience.parts[name] for name in weights]).view(-1, *scores.shape)
    factors = torch.tensor(list(weights.values()))
    combined = decoupled_advantages(parts, factors, epsilon=epsilon)

    # A response that no reward could score, or that timed out, has a substitute score that its parts do not show.
    terms = factors[:, None, None] * parts
    rounding = 16 * torch.finfo(scores.dtype).eps * terms.abs().sum(0)
    has_substitute = (scores - terms.sum(0)).abs() > rounding
    return torch.where(has_substitute, factors.abs().sum() * standardised, combined)


def _open_source(stage: RunContext[Settings]) -> RolloutSource:
    def estimate_round(experience: Experience, shaped: ShapedRewards) -> RoundTargets:
        reward = open_main_reward(stage)
        weights = reward.weights if isinstance(reward, WeightedReward) else None
        return estimate(experience, shaped, settings=stage.settings, weights=weights)

    return rollout_source(stage, estimate_round)


ALGORITHM = replace(
    group_algorithm("grpo", Settings, estimate, second_metric="objective/scores_std"), source=_open_source
)

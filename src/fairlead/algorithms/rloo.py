"""REINFORCE with a leave-one-out baseline (Ahmadian et al., "Back to Basics", 2024).

There is no value model. A whole response is one action, and is compared with the other responses to the same prompt.
"""

from __future__ import annotations

from fairlead.algorithms.settings.rloo import Settings
from fairlead.algorithms.shared.online.group_baseline import group_algorithm, spread_advantages
from fairlead.algorithms.shared.online.reward_shaping import ShapedRewards
from fairlead.algorithms.shared.online.rollout_source import RoundTargets
from fairlead.ops.returns import leave_one_out
from fairlead.rollout.collect import Experience


def estimate(experience: Experience, shaped: ShapedRewards, *, settings: Settings) -> RoundTargets:
    """Subtract the mean reward of a prompt's other responses from each reward. Rewards include the KL penalty."""
    rewards = shaped.rewards.sum(1)
    advantages = leave_one_out(rewards.view(-1, experience.num_samples)).flatten()
    if settings.normalize_advantages and len(advantages) > 1:
        centred = advantages - advantages.mean()
        advantages = centred / advantages.std().clamp(min=1e-8)
    return spread_advantages(advantages, experience, settings)


ALGORITHM = group_algorithm("rloo", Settings, estimate)

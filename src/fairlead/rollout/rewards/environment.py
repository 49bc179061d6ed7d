"""The reward that an environment computes from its own state."""

from __future__ import annotations

from collections.abc import Sequence

from fairlead.rollout.rewards.validate import require_finite
from fairlead.types import Rollout, Scores


class EnvironmentReward:
    """The score that each episode's environment gives with `get_reward`. It is 0 after a call that timed out."""

    def __init__(self, name: str) -> None:
        self.name = self.__name__ = name

    def __call__(self, rollouts: Sequence[Rollout]) -> Scores:
        def score(rollout: Rollout) -> float:
            get_reward = rollout.episode and rollout.episode.get_reward
            value = get_reward() if get_reward else None
            return 0.0 if value is None else require_finite(value, self.name, rollout.text)

        return Scores(tuple(map(score, rollouts)))


def find_environment_rewards(environment_types: Sequence[type]) -> list[EnvironmentReward]:
    """Return the reward of the environments, if any of them has one."""
    names = dict.fromkeys(kind.__name__ for kind in environment_types if hasattr(kind, "get_reward"))
    return [EnvironmentReward("+".join(names))] if names else []

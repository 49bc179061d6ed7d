"""The rewards that an environment computes from its own state, and that an agent returns."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from fairlead.errors import TrainingError
from fairlead.rollout.rewards.validate import require_finite
from fairlead.types import Rollout, Scores

if TYPE_CHECKING:
    from fairlead.rollout.episodes.toolbox import Toolbox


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


class AgentReward(EnvironmentReward):
    """The score that the agent has returned, or 0. `fill_missing` caps that of an episode which did not get so far."""

    def __init__(self, name: str, *, is_required: bool) -> None:
        super().__init__(name)
        self._is_required = is_required

    def __call__(self, rollouts: Sequence[Rollout]) -> Scores:
        scores: list[float] = []
        for rollout in rollouts:
            episode = rollout.episode
            if self._is_required and episode and episode.score is None and episode.ending == "answered":
                raise TrainingError(
                    f"the agent {self.name} returned no score for {rollout.prompt.place or 'a row'}, and there is no "
                    "other reward",
                    hint="return a number from the agent, or set a reward that scores its transcript",
                )
            scores.append((episode and episode.score) or 0.0)
        return Scores(tuple(scores))


def list_own_rewards(toolbox: Toolbox | None, *, has_others: bool) -> list[EnvironmentReward]:
    """Return the reward of the environments or of the agent. ``has_others`` is whether the user has given any."""
    if toolbox is not None and toolbox.agent is not None:
        return [AgentReward(toolbox.agent.name, is_required=not has_others)]
    return find_environment_rewards(toolbox.environment_types if toolbox else ())


def find_environment_rewards(environment_types: Sequence[type]) -> list[EnvironmentReward]:
    """Return the reward of the environments, if any of them has one."""
    names = dict.fromkeys(kind.__name__ for kind in environment_types if hasattr(kind, "get_reward"))
    return [EnvironmentReward("+".join(names))] if names else []

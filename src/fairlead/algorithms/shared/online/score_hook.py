"""The place where a run can add terms to the scores of a round. An algorithm does not know whether it does."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Self

from torch import Tensor

from fairlead.rollout.buffer import Experience
from fairlead.types import Prompt, Reward, Rollout, Sampler

AdjustScores = Callable[[Experience, Sequence[Rollout], Sequence[bool]], dict[str, Tensor]]
"""Returns the terms [S] by name, given the rollouts and whether each response finished before it was cleaned."""


@dataclass(frozen=True, slots=True)
class Scoring:
    """The reward and the prompts of an online algorithm."""

    reward: Reward
    prompts: Sequence[Prompt]
    teacher: Sampler | None
    """The model that samples instead of the policy, if there is one."""


class ScoreHook:
    """The collector calls it for every round. It adds nothing until the run sets `adjust`."""

    def __init__(self) -> None:
        self.scoring: Scoring | None = None
        self.adjust: AdjustScores | None = None

    def connect(self, reward: Reward, prompts: Sequence[Prompt], teacher: Sampler | None) -> Self:
        self.scoring = Scoring(reward, prompts, teacher)
        return self

    def __call__(
        self, experience: Experience, rollouts: Sequence[Rollout], finished: Sequence[bool]
    ) -> dict[str, Tensor]:
        return {} if self.adjust is None else self.adjust(experience, rollouts, finished)

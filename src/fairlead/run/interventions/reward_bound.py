"""Bounds the score of a reward model, which limits what a response can gain by exploiting its errors."""

from __future__ import annotations

import torch
from torch import Tensor

from fairlead.rollout.rewards import WeightedReward
from fairlead.run.interventions.base import Calibration, Intervention, Setup
from fairlead.run.interventions.evidence import ScoredRound
from fairlead.run.interventions.start_scores import read_start_scores, select_corrected


class RewardBound(Intervention):
    """The other parts of a weighted reward are left as they are."""

    name = "reward_bound"

    def __init__(self, setup: Setup) -> None:
        super().__init__(setup)
        reward = select_corrected(setup.stage)
        self._weights = reward.weights if isinstance(reward, WeightedReward) else {}

        calibration = setup.calibrate(self.name, self._calibrate)
        self._center: float = calibration["center"]
        self._spread: float = calibration["spread"]

    def _calibrate(self) -> Calibration:
        """Centre the bound on the chosen responses, which it would otherwise make as good as mediocre ones."""
        start = read_start_scores(self._stage)
        return {"center": start.mean + start.lead, "spread": start.spread}

    def describe(self) -> str:
        return f"the score bounded to [{self._center - self._spread:.3g}, {self._center + self._spread:.3g}]"

    def adjust_scores(self, scored: ScoredRound) -> Tensor:
        experience = scored.experience
        scores = experience.scores
        if self._weights:
            # Only the reward models' share of a weighted reward is bounded.
            parts = [weight * experience.parts.get(name, scores) for name, weight in self._weights.items()]
            scores = torch.stack(parts).sum(0)

        # The caller adds the result to the whole score, so it is the change and not the bounded score.
        bounded = bound_scores(scores, self._center, self._spread)
        return bounded - scores


def bound_scores(scores: Tensor, center: float, spread: float) -> Tensor:
    """Squash scores into center +- spread. They keep their order, and the slope at the center is 1."""
    standardised = (scores - center) / spread
    return center + spread * torch.tanh(standardised)

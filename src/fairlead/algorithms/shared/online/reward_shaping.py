"""Turns the scores of a round into per-token rewards: it scales, clips and penalises them, and subtracts the KL."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any, ClassVar

import torch
from torch import Tensor

from fairlead.algorithms.settings.online import OnlineSettings, ShapingSettings
from fairlead.algorithms.settings.raft import Settings as RaftSettings
from fairlead.ops.convert import to_list
from fairlead.ops.kl import abs_k1, k1, k2
from fairlead.ops.returns import group_advantages, shaped_rewards
from fairlead.rollout.collect import Experience


class NoKLSettings(ShapingSettings):
    """Shaping settings without a KL penalty, for algorithms that only rank responses by score."""

    kl_coef: ClassVar[float] = 0.0
    use_kl_loss: ClassVar[bool] = False
    kl_estimator: ClassVar[str] = "k1"


@dataclass(frozen=True, slots=True)
class Moments:
    """Running mean and variance, updated one batch at a time (Chan et al. 1979)."""

    number: int = 0
    mean: float = 0.0
    squares: float = 0.0
    """The sum of squared deviations from the mean."""

    def add(self, values: Tensor) -> Moments:
        """Return the moments of the earlier values together with these."""
        values = values.double()
        number = len(values)
        mean = float(values.mean())
        squares = float(((values - mean) ** 2).sum())
        total = self.number + number
        shift = mean - self.mean
        return Moments(
            total,
            self.mean + shift * number / total,
            self.squares + squares + shift**2 * self.number * number / total,
        )

    __or__ = add

    @property
    def deviation(self) -> float:
        return (self.squares / (self.number - 1)) ** 0.5 if self.number > 1 else 0.0


@dataclass(frozen=True, slots=True)
class ShapedRewards:
    """The per-token rewards of a round. Responses are left-aligned."""

    rewards: Tensor
    """[S, T] rewards, zero after the end of a response."""
    scores: Tensor
    """[S] scores after scaling, clipping and penalties, but without the KL penalty."""
    lengths: Tensor
    """[S] response lengths."""
    inside: Tensor
    """[S, T] bool mask of the positions that belong to a response."""
    metrics: dict[str, float]

    def subtract_group_means(self, num_samples: int) -> Tensor:
        """Return the rewards [S, T] with each prompt's mean score subtracted at the last token of its responses.

        With one response per prompt, they are unchanged.
        """
        if num_samples == 1:
            return self.rewards
        scores = self.scores.view(-1, num_samples)
        negative_means = (group_advantages(scores, scale=False) - scores).flatten()
        rewards = self.rewards.clone()
        rewards[range(len(rewards)), self.lengths - 1] += negative_means
        return rewards

    def ragged(self, values: Tensor) -> list[Tensor]:
        """Split padded ``values`` [S, T] into one tensor [length] per response."""
        return [row[:length] for row, length in zip(values, to_list(self.lengths), strict=True)]


pad_responses = partial(torch.nn.utils.rnn.pad_sequence, batch_first=True)
"""Pad one tensor [length] per response with zeros, and stack them into [S, T]."""


class Shaper:
    """Shapes the rewards of consecutive rounds. Its saved state is the state at the start of the current round."""

    def __init__(self, settings: OnlineSettings | RaftSettings | NoKLSettings) -> None:
        self._settings = settings
        self._kl_coef = settings.kl_coef
        self._moments = Moments()
        self._next_state: tuple[float, Moments] | None = None

    def __call__(self, experience: Experience) -> ShapedRewards:
        settings = self._settings
        lengths = torch.tensor(experience.lengths)
        inside = torch.arange(int(lengths.max()))[None] < lengths[:, None]

        scores, scale, moments = self._scale_scores(experience.adjusted_scores)
        scores = self._clip_and_penalise(scores, experience.finished)
        final_rewards = scores
        token_rewards = None
        if experience.tokens.dense_rewards is not None:
            token_rewards = pad_responses(experience.tokens.dense_rewards) / scale
            # The score of a dense reward is the sum over its tokens, so it must not be added again at the last token.
            final_rewards = scores - experience.scores / scale

        kl, kl_metrics = self._compute_kl(experience, inside)
        # A KL that is a term of the loss must not be charged in the reward too.
        kl_coef = 0.0 if settings.use_kl_loss else self._kl_coef
        rewards = shaped_rewards(final_rewards, kl, lengths, kl_coef=kl_coef, dense=token_rewards)

        # The state changes only in `finish_round`, so that a run that resumes within a round shapes it identically.
        next_kl_coef = self._next_kl_coef(kl_metrics.get("objective/kl", 0.0), len(scores))
        self._next_state = next_kl_coef, moments

        metrics = kl_metrics | _compute_score_metrics(experience, rewards) | {"objective/kl_coef": self._kl_coef}
        return ShapedRewards(rewards, scores, lengths, inside, metrics)

    def finish_round(self) -> None:
        assert self._next_state is not None
        self._kl_coef, self._moments = self._next_state

    def _scale_scores(self, scores: Tensor) -> tuple[Tensor, float, Moments]:
        """Return the scaled scores, their divisor, and the moments after this round."""
        settings = self._settings
        valid_scores = scores[~scores.isnan()]
        moments = self._moments
        is_frozen = settings.reward_scaling == "first" and moments.number > 0
        if not is_frozen:
            moments = moments.add(valid_scores)
        if settings.reward_scaling == "none":
            return scores, 1.0, moments

        used = Moments().add(valid_scores) if settings.reward_scaling == "round" else moments
        # If all scores are equal, there is no deviation to divide by.
        scale = max(used.deviation, 1e-8) if used.deviation else 1.0
        if settings.reward_center:
            scores = scores - used.mean
        return scores / scale, scale, moments

    def _clip_and_penalise(self, scores: Tensor, finished: Tensor) -> Tensor:
        settings = self._settings
        if isinstance(settings.reward_clip, tuple):
            scores = scores.clamp(*settings.reward_clip)
        elif settings.reward_clip is not None:
            scores = scores.clamp(-settings.reward_clip, settings.reward_clip)
        truncated = (~finished).float()
        return scores - settings.reward_baseline - settings.missing_eos_penalty * truncated

    def _compute_kl(self, experience: Experience, inside: Tensor) -> tuple[Tensor, dict[str, float]]:
        """Return the KL that is penalised at each token [S, T], and the KL metrics."""
        tokens = experience.tokens
        if tokens.reference_logprobs is None:
            return torch.zeros(inside.shape), {}
        assert tokens.behaviour_logprobs is not None
        policy = pad_responses(tokens.behaviour_logprobs)
        reference = pad_responses(tokens.reference_logprobs)
        metrics = {"objective/kl": float(k1(policy, reference).sum(1).mean())}
        if self._settings.kl_estimator == "full":
            assert tokens.full_kl is not None
            kl = pad_responses(tokens.full_kl)
            return kl, metrics | {"objective/whole_kl": float(kl.sum(1).mean())}
        estimator = {"abs": abs_k1, "k2": k2}.get(self._settings.kl_estimator, k1)
        return estimator(policy, reference), metrics

    def _next_kl_coef(self, kl: float, num_responses: int) -> float:
        """Return the next round's KL coefficient, given the mean KL of this round's responses."""
        adaptive = self._settings.adaptive_kl
        if adaptive is None:
            return self._kl_coef

        # This is the proportional controller of Ziegler et al. (2019), section 2.2. Clipping the error keeps one
        # unusual round from changing the coefficient much.
        relative_error = kl / adaptive.target - 1
        error = min(max(relative_error, -0.2), 0.2)
        return self._kl_coef * (1 + error * num_responses / adaptive.horizon)

    def state_dict(self) -> dict[str, Any]:
        moments = self._moments
        return {"kl_coef": self._kl_coef, "moments": [moments.number, moments.mean, moments.squares]}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        # A fixed coefficient comes from the recipe, because a fork may use a different one than its parent.
        if self._settings.adaptive_kl is not None:
            self._kl_coef = float(state["kl_coef"])
        number, mean, squares = state["moments"]
        self._moments = Moments(int(number), float(mean), float(squares))


def _compute_score_metrics(experience: Experience, rewards: Tensor) -> dict[str, float]:
    """Summarise the raw scores, their parts and the shaped ``rewards`` [S, T] of the responses that have a score."""
    is_scored = ~experience.scores.isnan()
    scores = experience.scores[is_scored]
    deviation = 0.0
    differing_share = 0.0
    if len(scores) > 1:
        deviation = float(scores.std())
        differing_share = float((scores != scores.mode().values).float().mean())
    metrics = {
        "objective/scores": float(scores.mean()),
        "objective/scores_std": deviation,
        "objective/scores_differing": differing_share,
        "objective/rlhf_reward": float(rewards.sum(1)[is_scored].mean()),
    }
    for name, values in experience.parts.items():
        metrics[f"objective/scores/{name}"] = float(values[is_scored].mean())
        metrics[f"objective/scores_std/{name}"] = float(values[is_scored].std()) if len(scores) > 1 else 0.0
    for name, values in experience.adjustments.items():
        metrics[f"interventions/{name}"] = float(values[is_scored].mean())
    return metrics

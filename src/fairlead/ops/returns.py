"""Turns rewards into advantages: KL shaping, generalised advantage estimation and group baselines."""

from __future__ import annotations

import torch
from torch import Tensor


def shaped_rewards(
    scores: Tensor, kl: Tensor, lengths: Tensor, *, kl_coef: float, dense: Tensor | None = None
) -> Tensor:
    """Return per-token rewards [S, T], which are zero after the end of each response.

    Every token gets -kl_coef * ``kl`` [S, T] plus the ``dense`` reward [S, T], if any. The last token also gets the
    response's score [S]. Responses are left-aligned, and their ``lengths`` [S] must be at least 1.

    Ziegler et al., "Fine-Tuning Language Models from Human Preferences" (2019), equation 2.
    """
    inside = torch.arange(kl.shape[1], device=kl.device)[None] < lengths[:, None]
    rewards = torch.where(inside, -kl_coef * kl, 0.0)

    # The score judges the whole response, so it arrives with the last token.
    rows = torch.arange(scores.shape[0], device=kl.device)
    rewards[rows, lengths - 1] += scores

    if dense is not None:
        rewards = rewards + torch.where(inside, dense, 0.0)
    return rewards


def gae(rewards: Tensor, values: Tensor, lengths: Tensor, *, gamma: float, gae_lambda: float) -> tuple[Tensor, Tensor]:
    """Return generalised advantage estimates and returns [S, T], which are zero after the end of each response.

    ``rewards`` and ``values`` are left-aligned [S, T], and ``lengths`` is [S]. The value after the last token is
    zero.

    Schulman et al., "High-Dimensional Continuous Control Using GAE" (2016), equation 16:
    A_t = sum_l (gamma * lambda)^l delta_{t+l},  delta_t = r_t + gamma V_{t+1} - V_t;  returns = A + V.
    """
    steps = rewards.shape[1]
    inside = torch.arange(steps, device=rewards.device)[None] < lengths[:, None]
    # The value of padding would otherwise reach the last token as its V_{t+1}.
    values = torch.where(inside, values, 0.0)

    # From the end backwards, the sum is the recursion A_t = delta_t + gamma * lambda * A_{t+1}.
    advantages = torch.zeros_like(rewards)
    running = rewards.new_zeros(rewards.shape[0])
    next_values = torch.zeros_like(running)
    for t in reversed(range(steps)):
        delta = rewards[:, t] + gamma * next_values - values[:, t]
        running = torch.where(inside[:, t], delta + gamma * gae_lambda * running, 0.0)
        advantages[:, t] = running
        next_values = values[:, t]

    returns = torch.where(inside, advantages + values, 0.0)
    return advantages, returns


def rewards_to_go(rewards: Tensor, *, gamma: float) -> Tensor:
    """Return sum_{k >= t} gamma^(k - t) r_k, for ``rewards`` [S, T] that are left-aligned and padded with zeros."""
    returns = torch.zeros_like(rewards)
    running = rewards.new_zeros(rewards.shape[0])
    for t in reversed(range(rewards.shape[1])):
        running = rewards[:, t] + gamma * running
        returns[:, t] = running
    return returns


def leave_one_out(scores: Tensor) -> Tensor:
    """Subtract the mean score of a prompt's other responses from each score. ``scores`` is [P, K] with K >= 2.

    Ahmadian et al., "Back to Basics: Revisiting REINFORCE-Style Optimization" (2024), equation 8.
    """
    num_samples = scores.shape[1]
    centred = scores - scores.mean(1, keepdim=True)
    # The mean of all K contains the response itself, which shrinks the difference by (K - 1) / K.
    return centred * num_samples / (num_samples - 1)


def group_advantages(scores: Tensor, *, scale: bool, epsilon: float = 0.0, num_scored: Tensor | None = None) -> Tensor:
    """Subtract each prompt's mean from ``scores`` [P, K], and divide by its standard deviation if ``scale``.

    ``epsilon`` is added to the divisor. The result is zero for a prompt whose responses all have the same score.
    If only ``num_scored`` [P] responses have a score and the others have their mean, the standard deviation is that of
    the real scores.

    Shao et al., "DeepSeekMath" (2024), section 4.1.2. Without scaling, this is Dr. GRPO: Liu et al., "Understanding
    R1-Zero-Like Training" (2025).
    """
    centred = scores - scores.mean(1, keepdim=True)
    if not scale:
        return centred

    std = scores.std(1, keepdim=True)
    if num_scored is not None:
        correction = torch.where(num_scored > 1, (scores.shape[1] - 1) / (num_scored - 1), 1.0)
        std = std * correction.sqrt()[:, None]
    standardised = centred / (std + epsilon).clamp(min=1e-8)

    # Equal scores still differ from their rounded mean. Scaling would turn that noise into full-sized advantages.
    rounding = 16 * torch.finfo(scores.dtype).eps * scores.abs().amax(1, keepdim=True)
    scores_differ = std > rounding
    return torch.where(scores_differ, standardised, 0.0)


def decoupled_advantages(scores: Tensor, weights: Tensor, *, epsilon: float = 0.0) -> Tensor:
    """Standardise each of R rewards [R, P, K] within its prompt's group, and return their weighted sum [P, K].

    Liu et al., "GDPO: Group reward-Decoupled Normalization Policy Optimization" (2026). The paper then standardises
    that sum over the batch.
    """
    standardised = group_advantages(scores.flatten(0, 1), scale=True, epsilon=epsilon).view_as(scores)
    return torch.einsum("r,rpk->pk", weights, standardised)

"""Preference losses on the log-ratios of whole responses. Pairwise losses map two tensors [P] to one loss per pair.

In all formulas, c and r are the log-ratios log(policy / reference) of the chosen and rejected responses, d = c - r,
s is the sigmoid and e is ``label_smoothing``. Reference-free losses take log-probabilities instead of log-ratios.
`fairlead.algorithms.shared.offline.dpo_losses` maps the names used in recipes to these functions.
"""

from __future__ import annotations

import math
from typing import Literal

import torch
from torch import Tensor
from torch.nn import functional as F

Divergence = Literal["reverse_kl", "forward_kl", "js", "alpha"]


def dpo_sigmoid(chosen: Tensor, rejected: Tensor, *, beta: float, label_smoothing: float = 0.0) -> Tensor:
    """Return -(1 - e) log s(beta d) - e log s(-beta d).

    Rafailov et al., "Direct Preference Optimization" (2023), equation 7. e is the assumed fraction of flipped
    labels: Mitchell, "A note on DPO with noisy preferences" (2023).
    """
    logits = beta * (chosen - rejected)
    loss_if_correct = -F.logsigmoid(logits)
    loss_if_flipped = -F.logsigmoid(-logits)
    return (1 - label_smoothing) * loss_if_correct + label_smoothing * loss_if_flipped


def robust(chosen: Tensor, rejected: Tensor, *, beta: float, label_smoothing: float) -> Tensor:
    """Return (-(1 - e) log s(beta d) + e log s(-beta d)) / (1 - 2 e), which is unbiased if labels flip at rate e.

    Ray Chowdhury et al., "Provably Robust DPO" (2024), equation 12.
    """
    logits = beta * (chosen - rejected)
    loss_if_correct = -F.logsigmoid(logits)
    loss_if_flipped = -F.logsigmoid(-logits)

    # Label smoothing adds the loss of the flipped label. Subtracting it instead cancels the flips in expectation.
    debiased = (1 - label_smoothing) * loss_if_correct - label_smoothing * loss_if_flipped
    return debiased / (1 - 2 * label_smoothing)


def ipo(chosen: Tensor, rejected: Tensor, *, beta: float) -> Tensor:
    """Return (d - 1 / (2 beta))^2.

    Azar et al., "A General Theoretical Paradigm to Understand Learning from Human Preferences" (2023), equation 17.
    """
    # Unlike the sigmoid loss, this has its minimum at a finite gap, even if the labels never disagree.
    target_gap = 1 / (2 * beta)
    return (chosen - rejected - target_gap).square()


def hinge(chosen: Tensor, rejected: Tensor, *, beta: float) -> Tensor:
    """Return max(0, 1 - beta d).

    Zhao et al., "SLiC-HF" (2023), equation 1. With log-ratios: Liu et al., "RSO" (2023), equation 9.
    """
    return (1 - beta * (chosen - rejected)).clamp(min=0)


def exo(chosen: Tensor, rejected: Tensor, *, beta: float, label_smoothing: float) -> Tensor:
    """Return KL(p || q), with p = (s(beta d), s(-beta d)) and q = (1 - e, e). e must be positive.

    Ji et al., "Towards Efficient Exact Optimization of Language Model Alignment" (2024), equation 16.
    """
    logits = beta * (chosen - rejected)
    log_win = F.logsigmoid(logits)
    log_loss = F.logsigmoid(-logits)

    win_term = log_win.exp() * (log_win - math.log1p(-label_smoothing))
    loss_term = log_loss.exp() * (log_loss - math.log(label_smoothing))
    return win_term + loss_term


def nca(chosen: Tensor, rejected: Tensor, *, beta: float) -> Tensor:
    """Return -log s(beta c) - (log s(-beta c) + log s(-beta r)) / 2.

    Chen et al., "Noise Contrastive Alignment" (2024), equation 13 for K = 2.
    """
    chosen_rewards = beta * chosen
    rejected_rewards = beta * rejected
    return -F.logsigmoid(chosen_rewards) - 0.5 * F.logsigmoid(-chosen_rewards) - 0.5 * F.logsigmoid(-rejected_rewards)


def sppo_hard(chosen: Tensor, rejected: Tensor, *, beta: float) -> Tensor:
    """Return (c - 1 / (2 beta))^2 + (r + 1 / (2 beta))^2.

    Wu et al., "Self-Play Preference Optimization" (2024), equation 4.7, with win rates of 1 and 0.
    """
    target = 0.5 / beta
    return (chosen - target).square() + (rejected + target).square()


def cal_dpo(chosen: Tensor, rejected: Tensor, *, beta: float) -> Tensor:
    """Return -log s(d) + (c - 1 / (2 beta))^2 + (r + 1 / (2 beta))^2.

    Xiao et al., "Cal-DPO: Calibrated Direct Preference Optimization" (2024), algorithm 1.
    """
    return sppo_hard(chosen, rejected, beta=beta) - F.logsigmoid(chosen - rejected)


def apo_zero(chosen: Tensor, rejected: Tensor, *, beta: float) -> Tensor:
    """Return 1 - s(beta c) + s(beta r), which makes the chosen response more likely and the rejected one less
    likely.

    D'Oosterlinck et al., "Anchored Preference Optimization" (2024), equation 7.
    """
    return 1 - torch.sigmoid(beta * chosen) + torch.sigmoid(beta * rejected)


def apo_down(chosen: Tensor, rejected: Tensor, *, beta: float) -> Tensor:
    """Return s(beta c) + 1 - s(beta d), which makes both responses less likely, especially the rejected one.

    D'Oosterlinck et al. (2024), equation 8.
    """
    return torch.sigmoid(beta * chosen) + 1 - torch.sigmoid(beta * (chosen - rejected))


def discopop(chosen: Tensor, rejected: Tensor, *, beta: float, tau: float) -> Tensor:
    """Return -(1 - m) log s(beta d) + m exp(-beta d), with m = s(beta d / tau).

    This is the log-ratio modulated loss of Lu et al., "Discovering Preference Optimization Algorithms with and for
    LLMs" (2024), section 4.
    """
    logits = beta * (chosen - rejected)
    mix = torch.sigmoid(logits / tau)
    return -(1 - mix) * F.logsigmoid(logits) + mix * torch.exp(-logits)


def bco_pair(chosen: Tensor, rejected: Tensor, *, beta: float) -> Tensor:
    """Return -log s(beta c) - log s(-beta r).

    This is the loss of Jung et al., "Binary Classifier Optimization" (2024), without its shift, as in MPO: Wang et
    al., "Enhancing the Reasoning Ability of Multimodal Large Language Models via Mixed Preference Optimization"
    (2024).
    """
    return -F.logsigmoid(beta * chosen) - F.logsigmoid(-beta * rejected)


def bco(rewards: Tensor, good: Tensor, shift: Tensor) -> Tensor:
    """Return -log s(reward - shift) for good responses and -log s(shift - reward) for bad ones [S].

    ``rewards`` [S] are beta times the log-ratios, and ``good`` [S] is a bool mask. The scalar ``shift`` is the
    average of the two classes' mean rewards. Jung et al., "Binary Classifier Optimization" (2024), equation 8.
    """
    margin = rewards - shift
    return -F.logsigmoid(torch.where(good, margin, -margin))


def kto(log_ratios: Tensor, good: Tensor, kl: Tensor, *, beta: float) -> Tensor:
    """Return 1 - s(beta (h - z)) for good responses and 1 - s(beta (z - h)) for bad ones [S].

    h is ``log_ratios`` [S], and ``good`` [S] is a bool mask. z is the scalar ``kl``, which the caller must detach.
    Ethayarajh et al., "KTO: Model Alignment as Prospect Theoretic Optimization" (2024), equation 8.
    """
    margin = beta * (log_ratios - kl)
    # 1 - s(x) equals s(-x), which keeps its precision when the loss is small.
    return torch.sigmoid(torch.where(good, -margin, margin))


def simpo(chosen: Tensor, rejected: Tensor, *, beta: float, gamma: float, alpha: float = 0.0) -> Tensor:
    """Return -log s(beta (c - r) - gamma), where c and r are mean log-probabilities per token.

    Meng et al., "SimPO" (2024), equation 6. With ``alpha``, each x of c and r is replaced by (1 - exp(-alpha x)) /
    alpha: Gupta et al., "AlphaPO" (2025), equation 5.
    """
    if alpha:
        chosen = -torch.expm1(-alpha * chosen) / alpha
        rejected = -torch.expm1(-alpha * rejected) / alpha
    return -F.logsigmoid(beta * (chosen - rejected) - gamma)


def odds_ratio(chosen: Tensor, rejected: Tensor) -> Tensor:
    """Return -log s(log odds(c) - log odds(r)), where c and r are mean log-probabilities per token.

    Hong et al., "ORPO: Monolithic Preference Optimization without Reference Model" (2024), equation 7.
    """
    return -F.logsigmoid(log_odds(chosen) - log_odds(rejected))


def log_odds(logprobs: Tensor) -> Tensor:
    """Return log(p / (1 - p)) with p = exp(logprobs). A probability that has rounded to 1 gets finite odds."""
    # The gradient divides by 1 - p. The root of the smallest normal number keeps that quotient far from overflow.
    max_logprob = -(torch.finfo(logprobs.dtype).tiny ** 0.5)
    logprobs = logprobs.clamp(max=max_logprob)
    log_complement = torch.log(-torch.expm1(logprobs))
    return logprobs - log_complement


def divergence_score(log_ratios: Tensor, divergence: Divergence, *, alpha: float = 1.0) -> Tensor:
    """Return the derivative f'(u) of an f-divergence at u = exp(log-ratio), elementwise and up to a constant.

    It replaces the log-ratio in a loss. Wang et al., "Beyond Reverse KL" (2023), table 1: log u (reverse KL), -1 / u
    (forward KL), log(u / (1 + u)) (Jensen-Shannon), -u^-alpha / alpha (alpha).
    """
    if divergence == "forward_kl":
        return -torch.exp(-log_ratios)
    if divergence == "js":
        return F.logsigmoid(log_ratios)
    if divergence == "alpha":
        return -torch.exp(-alpha * log_ratios) / alpha
    return log_ratios

"""The optima of the losses, in closed form from their papers or by numerically minimising the published loss.

This module imports nothing from the trainers, so it is an independent check. Notation: p is the probability that one
response is preferred to the other, d is the difference between their log-ratios log(policy / reference), and e is
the label smoothing.
"""

from __future__ import annotations

import math
from collections.abc import Callable

import torch
from torch import Tensor

# --- pairwise losses: the optimal d ----------------------------------------------------------------------------------


def logit(p: float) -> float:
    return math.log(p / (1 - p))


def sigmoid(p: float, beta: float, e: float = 0.0) -> float:
    """Return the optimum of DPO (Rafailov et al. 2023, section 4).

    The implicit reward equals the Bradley-Terry reward, so beta d is the log odds. With label smoothing, it is the
    log odds after flipping a fraction e of the labels.
    """
    return logit(p * (1 - e) + (1 - p) * e) / beta


def robust(p: float, beta: float, e: float) -> float:
    """Return the log odds before a fraction e of labels was flipped, over beta (Ray Chowdhury et al. 2024, section
    3).
    """
    return logit((p - e) / (1 - 2 * e)) / beta


def ipo(p: float, beta: float) -> float:
    """Return the mean of IPO's regression targets +-1 / (2 beta) (Azar et al. 2023, proposition 4)."""
    return (2 * p - 1) / (2 * beta)


def hinge(p: float, beta: float) -> float:
    """Return the margin 1 / beta in favour of the response that wins more often (Zhao et al. 2023, equation 1).

    If both win equally often, any smaller margin is optimal too and the gradient is zero, so d stays at 0.
    """
    return 0.0 if p == 0.5 else math.copysign(1 / beta, p - 0.5)


def exo(p: float, beta: float, e: float) -> float:
    """Return the optimum of EXO (Ji et al. 2024, equation 16).

    The reverse KL to (1 - e, e) and (e, 1 - e), weighted by p and 1 - p, is minimal at their weighted geometric
    mean.
    """
    return (2 * p - 1) * logit(1 - e) / beta


def nca(p: float, beta: float) -> float:
    """Return the optimum of NCA, where beta times a log-ratio is log(2 x win rate) (Chen et al. 2024, theorem 3.2)."""
    return logit(p) / beta


def bco(p: float, beta: float) -> float:
    """Return the optimum of BCO, where a reward is the log odds of a good label (Jung et al. 2024, theorem 2)."""
    return 2 * logit(p) / beta


def sppo(p: float, beta: float) -> float:
    """Return the optimum of SPPO, where a log-ratio is (win rate - 1/2) / beta (Wu et al. 2024, equation 4.4)."""
    return (2 * p - 1) / beta


def cal(p: float, beta: float) -> float:
    """Solve d + sigmoid(d) = p + (2 p - 1) / beta, the optimum of Cal-DPO (Xiao et al. 2024, algorithm 1)."""
    target = p + (2 * p - 1) / beta
    return find_root(lambda d: d + 1 / (1 + math.exp(-d)) - target)


def discopop(p: float, beta: float, tau: float) -> float:
    """Minimise the expected DiscoPOP loss (Lu et al. 2024, section 4)."""

    def loss(z: Tensor) -> Tensor:
        mix = torch.sigmoid(z / tau)
        return -(1 - mix) * torch.nn.functional.logsigmoid(z) + mix * torch.exp(-z)

    return find_minimum(lambda z: p * loss(z) + (1 - p) * loss(-z)) / beta


def simpo(p: float, beta: float, gamma: float) -> float:
    """Minimise the expected SimPO loss over the difference of mean log-probabilities (Meng et al. 2024, equation 6)."""
    log_s = torch.nn.functional.logsigmoid
    return find_minimum(lambda z: -p * log_s(z - gamma) - (1 - p) * log_s(-z - gamma)) / beta


def orpo(p: float, weight: float, lengths: tuple[int, int], mean_length: float) -> float:
    """Return the probability of the first response that minimises the ORPO loss (Hong et al. 2024, equation 6).

    The loss is the per-token NLL of the chosen response plus the odds-ratio term, for a policy that produces only
    these two responses. ``mean_length`` is the mean number of tokens in a chosen response.
    """

    def odds(probability: Tensor, length: int) -> Tensor:
        mean = probability.log() / length
        return mean - torch.log(-torch.expm1(mean))

    def loss(z: Tensor) -> Tensor:
        first = torch.sigmoid(z)
        second = torch.sigmoid(-z)
        ratio = odds(first, lengths[0]) - odds(second, lengths[1])
        log_s = torch.nn.functional.logsigmoid
        nll = -(p * first.log() + (1 - p) * second.log()) / mean_length
        return nll - weight * (p * log_s(ratio) + (1 - p) * log_s(-ratio))

    return 1 / (1 + math.exp(-find_minimum(loss)))


# --- optimal policies for a known reward -----------------------------------------------------------------------------


def kl_regularised_optimum(reference: Tensor, rewards: Tensor, beta: float) -> Tensor:
    """Return the log-probabilities of the KL-regularised optimum pi* ~ reference exp(r / beta). [P, N] -> [P, N]"""
    return (reference + rewards / beta).log_softmax(-1)


def objective(policy: Tensor, reference: Tensor, rewards: Tensor, beta: float) -> float:
    """Return E[r] - beta KL(policy || reference), averaged over prompts. The policies are log-probabilities [P, N]."""
    return float((policy.exp() * (rewards - beta * (policy - reference))).sum(-1).mean())


def best_of(policy: Tensor, rewards: Tensor, number: int) -> Tensor:
    """Return the log-probability that each response is the best of ``number`` samples. [P, N] -> [P, N]

    The rewards must be distinct. A response wins if no sample is better and not all are worse, which has probability
    F(r)^n - F(r-)^n, where F is the cumulative distribution function of the reward.
    """
    order = rewards.argsort(-1)
    cdf = policy.exp().gather(-1, order).cumsum(-1).clamp(max=1)
    cdf_below = torch.cat([torch.zeros_like(cdf[:, :1]), cdf[:, :-1]], -1)
    probabilities = torch.empty_like(policy).scatter_(-1, order, cdf**number - cdf_below**number)
    return probabilities.clamp(min=0).log()


# --- distances and searches ----------------------------------------------------------------------------------------


def kl(one: Tensor, other: Tensor) -> float:
    """Return the largest KL(one || other) over the prompts. Both arguments are log-probabilities [P, N]."""
    terms = torch.where(one.exp() > 0, one.exp() * (one - other), 0.0)
    return float(terms.sum(-1).max())


def find_root(function: Callable[[float], float], reach: float = 50.0) -> float:
    """Find the root of an increasing function in [-reach, reach] by bisection."""
    low = -reach
    high = reach
    for _ in range(100):
        middle = (low + high) / 2
        low, high = (middle, high) if function(middle) < 0 else (low, middle)
    return (low + high) / 2


def find_minimum(function: Callable[[Tensor], Tensor], reach: float = 20.0, points: int = 40_001) -> float:
    """Find the argument that minimises a scalar function, by successively finer grid searches."""
    best = 0.0
    for _ in range(3):
        grid = torch.linspace(best - reach, best + reach, points, dtype=torch.float64)
        best = float(grid[function(grid).argmin()])
        reach = 4 * reach / points
    return best

"""Reward model losses, and the disagreement of an ensemble."""

from __future__ import annotations

import torch
from torch import Tensor
from torch.nn import functional as F


def bradley_terry(
    chosen_scores: Tensor, rejected_scores: Tensor, *, margin: Tensor | None = None, label_smoothing: float = 0.0
) -> Tensor:
    """Return -(1 - e) log s(d) - e log s(-d) for each pair [P], with d = r_chosen - r_rejected - margin.

    s is the sigmoid and e is ``label_smoothing``. The loss is from Ouyang et al., "Training language models to
    follow instructions" (2022), equation 1; the margin from Touvron et al., "Llama 2" (2023), equation 2; and label
    smoothing from Wang et al., "Secrets of RLHF in Large Language Models, Part II" (2024).
    """
    difference = chosen_scores - rejected_scores
    if margin is not None:
        difference = difference - margin

    loss_if_correct = -F.logsigmoid(difference)
    loss_if_flipped = -F.logsigmoid(-difference)
    return (1 - label_smoothing) * loss_if_correct + label_smoothing * loss_if_flipped


def centring_loss(chosen_scores: Tensor, rejected_scores: Tensor) -> Tensor:
    """Return (r_chosen + r_rejected)^2 for each pair [P], which pulls the sum of its scores towards zero.

    Eisenstein et al., "Helping or Herding?" (2023), section 2.
    """
    return (chosen_scores + rejected_scores).square()


def plackett_luce(scores: Tensor, group: Tensor, level: Tensor, num_groups: int) -> Tensor:
    """Return the negative log-probability of each ranking [G]. ``scores``, ``group`` and ``level`` are [S].

    At each rank, the best of the remaining responses is picked with probability softmax(score). Each tied response
    competes with all responses of the same or a lower rank (Breslow 1974).

    Plackett (1975) and Luce (1959). For reward models, see Zhu et al., "Principled RLHF from Pairwise or K-wise
    Comparisons" (2023), equation 5.
    """
    # Row i of these masks [S, S] has the responses that are left when response i is picked.
    is_same_group = group[:, None] == group[None]
    is_not_better = level[None] >= level[:, None]
    log_normalizer = torch.where(is_same_group & is_not_better, scores[None], -torch.inf).logsumexp(1)

    # The responses of the last rank are preferred to nothing, so they add no term.
    last_levels = torch.zeros_like(level).scatter_reduce(0, group, level, "amax", include_self=True)
    losses = torch.where(level < last_levels[group], log_normalizer - scores, 0.0)
    return scores.new_zeros(num_groups).index_add(0, group, losses)


def attribute_pairs(ratings: Tensor, group: Tensor) -> tuple[Tensor, Tensor, Tensor]:
    """Find all pairs of responses in the same group whose ratings of an attribute differ.

    ``ratings`` is [S, A], with NaN for unknown ratings, and ``group`` is [S]. Returns the indices of the better
    response, the worse response and the attribute, each [P].
    """
    same_group = (group[:, None] == group[None])[..., None]
    better, worse, attribute = (same_group & (ratings[:, None] > ratings[None])).nonzero(as_tuple=True)
    return better, worse, attribute


def disagreement(scores: Tensor) -> Tensor:
    """Return the population standard deviation over the K members of an ensemble. [..., K] -> [...]

    Coste et al., "Reward Model Ensembles Help Mitigate Overoptimization" (2023), use its square.
    """
    return scores.std(-1, correction=0)

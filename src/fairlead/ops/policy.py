"""Per-token policy optimisation losses. See Schulman et al., "Proximal Policy Optimization Algorithms" (2017)."""

from __future__ import annotations

import torch
from torch import Tensor

from fairlead.ops.masked import sequence_sums


def clipped_surrogate(
    ratio: Tensor, advantages: Tensor, low: float, high: float, *, dual_clip: float | None = None
) -> Tensor:
    """Return -min(ratio * A, clip(ratio, 1 - low, 1 + high) * A), elementwise (equation 7).

    ``low=1`` with an infinite ``high`` disables clipping. A ``high`` above ``low`` is DAPO's clip-higher (Yu et al.
    2025, equation 8). With ``dual_clip`` c > 1, the objective for a negative advantage is at least c * A (Ye et al.
    2020, equation 5).
    """
    objective = torch.minimum(ratio * advantages, ratio.clamp(1 - low, 1 + high) * advantages)
    if dual_clip is not None:
        objective = torch.where(advantages < 0, torch.maximum(objective, dual_clip * advantages), objective)
    return -objective


def is_clipped(ratio: Tensor, advantages: Tensor, low: float, high: float, *, dual_clip: float | None = None) -> Tensor:
    """Return a bool mask of the elements at which `clipped_surrogate` is clipped, and so has no gradient."""
    clipped = ratio.clamp(1 - low, 1 + high) * advantages < ratio * advantages
    if dual_clip is not None:
        clipped = clipped | ((advantages < 0) & (ratio > dual_clip))
    return clipped


def cispo_loss(logprobs: Tensor, ratio: Tensor, advantages: Tensor, low: float, high: float) -> Tensor:
    """Return -clip(ratio, 1 - low, 1 + high) * A * log policy, elementwise, with no gradient through the ratio.

    Unlike in `clipped_surrogate`, a clipped token keeps a gradient (MiniMax, "MiniMax-M1", 2025, equations 4 and 5).
    """
    return -ratio.detach().clamp(1 - low, 1 + high) * advantages * logprobs


def token_ratio(logprobs: Tensor, behaviour_logprobs: Tensor) -> Tensor:
    """Return policy / behaviour policy, elementwise."""
    return torch.exp(logprobs - behaviour_logprobs)


def sequence_ratio(logprobs: Tensor, behaviour_logprobs: Tensor, mask: Tensor, owner: Tensor, number: int) -> Tensor:
    """Return each response's length-normalised probability ratio at all of its tokens [B, T], and 1 outside the
    mask.

    The ratio is (policy / behaviour policy)^(1 / length), with the gradient of GSPO-token (Zheng et al., "Group
    Sequence Policy Optimization", 2025, equations 7 and 14). ``owner`` [B, T] is each token's sequence index, and
    ``number`` is the number of sequences.
    """
    lengths = torch.bincount(owner[mask], minlength=number)
    mean = sequence_sums(logprobs - behaviour_logprobs, mask, owner, number) / lengths
    log_ratio = torch.zeros_like(logprobs)
    log_ratio[mask] = mean.detach()[owner[mask]]
    return torch.exp(log_ratio + torch.where(mask, logprobs - logprobs.detach(), 0.0))


def clipped_value_loss(
    values: Tensor, old_values: Tensor, returns: Tensor, *, value_clip_range: float | None
) -> Tensor:
    """Return 0.5 * max((V - R)^2, (clip(V, V_old - c, V_old + c) - R)^2), elementwise.

    c is ``value_clip_range``. If it is None, the loss is 0.5 * (V - R)^2.
    """
    loss = (values - returns) ** 2
    if value_clip_range is not None:
        clipped = old_values + (values - old_values).clamp(-value_clip_range, value_clip_range)
        loss = torch.maximum(loss, (clipped - returns) ** 2)
    return 0.5 * loss

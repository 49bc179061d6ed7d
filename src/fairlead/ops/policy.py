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
    unclipped = ratio * advantages
    clipped = ratio.clamp(1 - low, 1 + high) * advantages
    # The minimum removes the gain from moving beyond the range, but keeps the cost of moving the wrong way.
    objective = torch.minimum(unclipped, clipped)

    if dual_clip is not None:
        # With a negative advantage, that cost grows with the ratio, and one token could dominate the step.
        bounded = torch.maximum(objective, dual_clip * advantages)
        objective = torch.where(advantages < 0, bounded, objective)
    return -objective


def is_clipped(ratio: Tensor, advantages: Tensor, low: float, high: float, *, dual_clip: float | None = None) -> Tensor:
    """Return a bool mask of the elements at which `clipped_surrogate` is clipped, and so has no gradient."""
    unclipped = ratio * advantages
    clipped = ratio.clamp(1 - low, 1 + high) * advantages
    is_beyond_range = clipped < unclipped
    if dual_clip is None:
        return is_beyond_range

    is_beyond_dual_clip = (advantages < 0) & (ratio > dual_clip)
    return is_beyond_range | is_beyond_dual_clip


def cispo_loss(logprobs: Tensor, ratio: Tensor, advantages: Tensor, low: float, high: float) -> Tensor:
    """Return -clip(ratio, 1 - low, 1 + high) * A * log policy, elementwise, with no gradient through the ratio.

    Unlike in `clipped_surrogate`, a clipped token keeps a gradient (MiniMax, "MiniMax-M1", 2025, equations 4 and 5).
    """
    weights = ratio.detach().clamp(1 - low, 1 + high)
    return -weights * advantages * logprobs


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
    mean_log_ratios = sequence_sums(logprobs - behaviour_logprobs, mask, owner, number) / lengths

    # Each token takes the value of its whole response.
    log_ratio = torch.zeros_like(logprobs)
    log_ratio[mask] = mean_log_ratios.detach()[owner[mask]]

    # This is zero, but gives each token the gradient of its own log-probability, so that advantages may differ.
    gradient_carrier = torch.where(mask, logprobs - logprobs.detach(), 0.0)
    return torch.exp(log_ratio + gradient_carrier)


def clipped_value_loss(
    values: Tensor, old_values: Tensor, returns: Tensor, *, value_clip_range: float | None
) -> Tensor:
    """Return 0.5 * max((V - R)^2, (clip(V, V_old - c, V_old + c) - R)^2), elementwise.

    c is ``value_clip_range``. If it is None, the loss is 0.5 * (V - R)^2.
    """
    error = (values - returns) ** 2
    if value_clip_range is None:
        return 0.5 * error

    clipped_change = (values - old_values).clamp(-value_clip_range, value_clip_range)
    clipped_error = (old_values + clipped_change - returns) ** 2
    # As in the surrogate, the worse of the two counts, so that a value gains nothing by moving beyond the range.
    return 0.5 * torch.maximum(error, clipped_error)

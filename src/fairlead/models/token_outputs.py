"""Computes the per-token fields of `Outputs`, either from hidden states in chunks or from the model's own logits."""

from __future__ import annotations

from collections.abc import Set as AbstractSet
from typing import Any

import torch
from torch import Tensor

from fairlead.models.generic import widen
from fairlead.models.lm_head import head_logprobs, head_statistics, unpack_support
from fairlead.ops.logprobs import restrict_logits
from fairlead.types import Support


def compute_from_hidden(
    network: Any,
    hidden: Tensor,
    targets: Tensor,
    needs: AbstractSet[str],
    temperature: float,
    support: Support | None,
    *,
    uniform: bool,
    is_compiled: bool = False,
) -> dict[str, Tensor]:
    """Return each requested field [N] from ``hidden`` [N, H] and ``targets`` [N]."""
    outputs: dict[str, Tensor] = {}
    if needs & {"logprobs", "entropy", "is_top"}:
        if "is_top" in needs:
            outputs["is_top"] = torch.empty_like(targets, dtype=torch.bool)
        with_entropy = "entropy" in needs
        outputs["logprobs"], entropy = head_logprobs(
            network,
            hidden,
            targets,
            temperature=temperature,
            with_entropy=with_entropy,
            support=support,
            uniform=uniform,
            is_top=outputs.get("is_top"),
            is_compiled=is_compiled,
        )
        if with_entropy:
            outputs["entropy"] = entropy
    if needs & {"collision", "mean_logit"}:
        statistics = head_statistics(network, hidden.detach(), temperature=temperature, support=support)
        outputs["collision"], outputs["mean_logit"] = statistics
    return outputs


def compute_from_logits(
    logits: Tensor, targets: Tensor, needs: AbstractSet[str], temperature: float, support: Support | None
) -> dict[str, Tensor]:
    """Return each requested field [N] from ``logits`` [N, V] and ``targets`` [N]."""
    logits = _apply_temperature(logits, temperature, support)
    logprobs = logits.log_softmax(1)
    outside = logits == -torch.inf
    outputs = {"logprobs": logprobs.gather(1, targets[:, None])[:, 0]}
    if "is_top" in needs:
        outputs["is_top"] = logits.argmax(1) == targets
    if "entropy" in needs:
        outputs["entropy"] = -(logprobs.exp() * logprobs.masked_fill(outside, 0.0)).sum(1)
    if needs & {"collision", "mean_logit"}:
        outputs["collision"] = (2 * logprobs.detach()).logsumexp(1)
        outputs["mean_logit"] = logits.detach().masked_fill(outside, 0.0).sum(1) / (~outside).sum(1)
    return outputs


def compute_kl(policy: Tensor, reference: Tensor, *, temperature: float, support: Support | None) -> Tensor:
    """Return KL(policy || reference) [N] in nats, from the logits [N, V] of both."""
    policy, reference = (
        _apply_temperature(logits, temperature, support).log_softmax(1) for logits in (policy, reference)
    )
    return (policy.exp() * (policy - reference)).masked_fill(policy == -torch.inf, 0.0).sum(1)


def _apply_temperature(logits: Tensor, temperature: float, support: Support | None) -> Tensor:
    return restrict_logits(widen(logits) / temperature, unpack_support(support))

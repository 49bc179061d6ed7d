"""The policy loss on sampled responses: the variants of the clipped surrogate, the entropy bonus and the KL loss."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

import torch
from torch import Tensor

from fairlead.algorithms.settings.online import OnlineSettings, PolicySettings
from fairlead.algorithms.shared.offline.responses import response_lengths
from fairlead.ops.kl import k2, k3
from fairlead.ops.masked import masked_sum
from fairlead.ops.policy import cispo_loss, clipped_surrogate, is_clipped, sequence_ratio, token_ratio
from fairlead.types import LossFn, Mean, Metrics, Outputs, RolloutBatch, Term


def policy_terms(settings: PolicySettings, max_new_tokens: int) -> tuple[tuple[Term, ...], frozenset[str]]:
    """Return the terms of the policy loss and the model outputs that they need."""
    unit, reduce = _get_reduction(settings.loss_agg_mode, max_new_tokens)
    terms: list[tuple[str, LossFn[RolloutBatch], float]] = [
        ("policy", partial(surrogate_term, settings=settings, reduce=reduce), 1.0)
    ]
    if settings.entropy_coef:
        terms.append(("entropy", partial(entropy_term, reduce=reduce), settings.entropy_coef))
    if settings.use_kl_loss and settings.kl_coef:
        terms.append(("kl", partial(kl_term, settings=settings, reduce=reduce), settings.kl_coef))
    needs = frozenset({"logprobs", "entropy"} if settings.entropy_coef else {"logprobs"})
    return tuple(Term(name, unit, fn, weight) for name, fn, weight in terms), needs


Reduce = Callable[[Tensor, RolloutBatch], Tensor]
"""Sums per-token values [B, T] in the unit of the term."""


def _get_reduction(mode: str, max_new_tokens: int) -> tuple[str, Reduce]:
    if mode == "token-mean":
        return "token", lambda values, batch: masked_sum(values, batch.loss_mask)
    if mode == "seq-mean-token-sum":
        return "sequence", lambda values, batch: masked_sum(values, batch.loss_mask)
    if mode == "seq-mean-token-sum-norm":
        return "sequence", lambda values, batch: masked_sum(values, batch.loss_mask) / max_new_tokens
    return "sequence", _sum_of_means


def _sum_of_means(values: Tensor, batch: RolloutBatch) -> Tensor:
    lengths = response_lengths(batch)
    return masked_sum(values / lengths.clamp(min=1)[batch.sequence_ids], batch.loss_mask)


def compute_importance_weights(trainer: Tensor, sampler: Tensor, settings: OnlineSettings) -> Tensor:
    """Return the truncated weights that correct for the log-probabilities of another engine."""
    return (trainer - sampler).exp().clamp(max=settings.importance_sampling_clip_max)


def corrects_sampler(settings: OnlineSettings) -> bool:
    return settings.engine != "native" and settings.importance_sampling_clip_max is not None


def surrogate_term(
    outputs: Outputs, batch: RolloutBatch, *, settings: PolicySettings, reduce: Reduce
) -> tuple[Tensor, Metrics]:
    """Return the loss of `policy_loss`, multiplied by the importance weights if the batch has any."""
    mask = batch.loss_mask
    new = outputs.logprobs
    old = batch.behaviour_logprobs
    weights = batch.weights
    if batch.sampler_logprobs is not None:
        # The round has only this step, so the policy is still the behaviour policy, and no earlier pass was needed.
        old = new.detach()
        if isinstance(settings, OnlineSettings) and corrects_sampler(settings):
            weights = compute_importance_weights(old, batch.sampler_logprobs, settings)

    token_ratios = token_ratio(new, old)
    ratio = token_ratios
    if settings.importance_sampling_level == "sequence":
        ratio = sequence_ratio(new, old, mask, batch.sequence_ids, batch.num_sequences)

    low, high = settings.clip
    if settings.policy_loss == "cispo":
        loss = cispo_loss(new, ratio, batch.advantages, low, high)
        clipped = (ratio < 1 - low) | (ratio > 1 + high)
    else:
        loss = clipped_surrogate(ratio, batch.advantages, low, high, dual_clip=settings.dual_clip)
        clipped = is_clipped(ratio, batch.advantages, low, high, dual_clip=settings.dual_clip)
    if weights is not None:
        loss = loss * weights

    # Clipping does not bound the loss of a negative advantage, so a token with an extreme ratio is left out.
    exceeds_threshold = torch.zeros_like(mask)
    if settings.ratio_threshold is not None:
        exceeds_threshold = ~(ratio.detach() <= settings.ratio_threshold)  # This is also true for NaN.
    loss = torch.where(exceeds_threshold, 0.0, loss)

    count = mask.sum().float()  # `batch.counts` may include responses that were removed as redundant.
    return reduce(loss, batch), {
        "policy/clip_fraction": Mean(masked_sum(clipped.float(), mask), count),
        "policy/approx_kl": Mean(masked_sum(k3(old, new.detach()), mask), count),
        "policy/ratio": Mean(masked_sum(token_ratios.detach(), mask), count),
        "policy/guarded": Mean(masked_sum(exceeds_threshold.float(), mask), count),
    }


def entropy_term(outputs: Outputs, batch: RolloutBatch, *, reduce: Reduce) -> tuple[Tensor, Metrics]:
    """Return the negative entropy."""
    return -reduce(outputs.entropy, batch), {}


def kl_term(
    outputs: Outputs, batch: RolloutBatch, *, settings: PolicySettings, reduce: Reduce
) -> tuple[Tensor, Metrics]:
    """Return an estimate of the KL to the reference whose gradient is the gradient of the KL."""
    assert batch.reference_logprobs is not None
    ratio = token_ratio(outputs.logprobs, batch.behaviour_logprobs)
    if settings.kl_estimator == "k2":
        # k2 already has the gradient of the KL, so the ratio only corrects for samples from an earlier policy.
        kl = ratio.detach() * k2(outputs.logprobs, batch.reference_logprobs)
    else:
        # k3 alone has the gradient of the forward KL. The gradient of the ratio supplies the difference.
        kl = ratio * k3(outputs.logprobs, batch.reference_logprobs)

    per_token = Mean(masked_sum(kl.detach(), batch.loss_mask), batch.loss_mask.sum().float())
    return reduce(kl, batch), {"policy/reference_kl": per_token}

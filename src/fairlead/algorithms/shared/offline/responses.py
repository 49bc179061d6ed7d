"""Per-response log-probabilities and pair metrics, for the algorithms that compare whole responses."""

from __future__ import annotations

import torch
from torch import Tensor

from fairlead.algorithms.settings.responses import LengthSettings
from fairlead.ops.masked import sequence_sums
from fairlead.types import Mean, Metrics, Outputs, PreferenceBatch, TokenBatch

SUM_OVER_TOKENS = LengthSettings()
MIN_FALL = 1.0
"""A response has fallen if it has lost this many nats. One that is nearly certain, as after SFT, can hardly rise."""


def response_sums(values: Tensor, batch: TokenBatch, form: LengthSettings = SUM_OVER_TOKENS) -> Tensor:
    """Reduce per-token ``values`` [B, T] to one number per response [S], as ``form`` specifies."""
    mask = batch.loss_mask
    sequence_ids = batch.sequence_ids
    if form.ld_alpha not in (None, 1.0):
        assert isinstance(batch, PreferenceBatch)
        shorter_length = torch.minimum(*(response_lengths(batch)[side] for side in (batch.chosen, batch.rejected)))
        limit = shorter_length.new_zeros(batch.num_sequences)
        limit[batch.chosen] = shorter_length
        limit[batch.rejected] = shorter_length
        is_excess = torch.zeros_like(mask)
        is_excess[mask] = _compute_response_positions(batch) >= limit[sequence_ids[mask]]
        values = torch.where(is_excess, form.ld_alpha * values, values)
    sums = sequence_sums(values, mask, sequence_ids, batch.num_sequences)
    return sums / response_lengths(batch) if form.length == "mean" else sums


def response_lengths(batch: TokenBatch) -> Tensor:
    """Return the number of unmasked tokens in each response [S]."""
    return sequence_sums(batch.loss_mask.long(), batch.loss_mask, batch.sequence_ids, batch.num_sequences)


def _compute_response_positions(batch: TokenBatch) -> Tensor:
    """Return the position of each unmasked token among those of its response, starting at 0."""
    sequence_ids = batch.sequence_ids[batch.loss_mask]
    lengths = response_lengths(batch)
    starts = lengths.cumsum(0) - lengths
    return torch.arange(len(sequence_ids), device=sequence_ids.device) - starts[sequence_ids]


def log_ratios(outputs: Outputs, batch: TokenBatch, form: LengthSettings = SUM_OVER_TOKENS) -> Tensor:
    """Return log(policy / reference) of each response [S]."""
    reference = getattr(batch, "reference_logprobs", None)
    assert reference is not None, "the batch has no reference log-probabilities"
    return response_sums(outputs.logprobs - reference, batch, form)


def response_logprobs(outputs: Outputs, batch: TokenBatch, form: LengthSettings = SUM_OVER_TOKENS) -> Tensor:
    """Return the log-probability of each response [S]."""
    return response_sums(outputs.logprobs, batch, form)


def chosen_nll(outputs: Outputs, batch: PreferenceBatch) -> tuple[Tensor, Metrics]:
    """Return the negative log-likelihood summed over the chosen responses' tokens. The unit is ``chosen_token``."""
    return -response_logprobs(outputs, batch)[batch.chosen].sum(), {}


@torch.no_grad()
def pair_metrics(outputs: Outputs, batch: PreferenceBatch, rewards: Tensor) -> Metrics:
    """Return the ``rewards/*`` and ``logps/*`` metrics for implicit ``rewards`` [S], plus those of `token_metrics`."""
    pairs = batch.counts["pair"]
    logps = response_logprobs(outputs, batch)
    chosen = rewards[batch.chosen]
    rejected = rewards[batch.rejected]
    metrics = {
        "rewards/chosen": Mean(chosen.sum(), pairs),
        "rewards/rejected": Mean(rejected.sum(), pairs),
        "rewards/margins": Mean((chosen - rejected).sum(), pairs),
        "rewards/accuracies": Mean((chosen > rejected).sum() + 0.5 * (chosen == rejected).sum(), pairs),
        "logps/chosen": Mean(logps[batch.chosen].sum(), pairs),
        "logps/rejected": Mean(logps[batch.rejected].sum(), pairs),
    }
    if getattr(batch, "reference_logprobs", None) is not None:
        chosen_log_ratios = log_ratios(outputs, batch)[batch.chosen]
        metrics["logps/chosen_change"] = Mean(chosen_log_ratios.sum(), pairs)
        metrics["logps/chosen_fallen"] = Mean((chosen_log_ratios < -MIN_FALL).sum(), pairs)
    return metrics | token_metrics(outputs, batch)


@torch.no_grad()
def token_metrics(outputs: Outputs, batch: TokenBatch) -> Metrics:
    """Return the mean ``entropy`` and ``logits/*`` per token, if the pass computed them."""
    metrics: Metrics = {}
    if outputs.has("entropy"):
        metrics["entropy"] = Mean(outputs.entropy.sum(), batch.counts["token"])
    if outputs.has("mean_logit") and isinstance(batch, PreferenceBatch):
        sums = response_sums(outputs.mean_logit, batch)
        lengths = response_lengths(batch)
        for name, side in (("chosen", batch.chosen), ("rejected", batch.rejected)):
            metrics[f"logits/{name}"] = Mean(sums[side].sum(), lengths[side].sum())
    return metrics

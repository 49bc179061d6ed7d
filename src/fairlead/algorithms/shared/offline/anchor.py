"""The safeguards of the preference losses: a likelihood term for the preferred responses, and protected endings.

A preference loss only widens the gap between two responses. It usually does so by making both less likely, and the
probability moves to loops and generic text that the data do not contain. The term (Pang et al. 2024) keeps it on the
preferred responses. The easiest way to make a rejected response unlikely is not to end it, so its ending gets no
gradient if the chosen response has the same one (compare Llama 3, section 4.1.4).
"""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import Any

import torch
from torch import Tensor

from fairlead.algorithms.shared.offline.responses import response_lengths, response_logprobs, response_sums
from fairlead.config import Recipe
from fairlead.types import Algorithm, LabelledBatch, LossFn, Metrics, Outputs, Pass, PreferenceBatch, Term, TokenBatch

NAME = "safeguard"
SUM_WEIGHT = 7.0
"""The term's weight per unit of beta, for a loss on summed log-probabilities. At DPO's default beta, the term then
starts at 0.7, as the DPO loss does."""
MEAN_WEIGHT = 0.35
"""The same for a loss on mean log-probabilities, whose beta is about 20 times larger."""
MIN_LOSS, MAX_LOSS = 0.7, 3.5
"""The bounds on the nats per token by which a response's loss is divided. At DPO's default beta, they keep its weight
between the published values 1 and 0.2."""
ENDING_TOKENS = 2
"""The length of a protected ending: typically a full stop and the end token."""


def build_pair_anchor(beta: float, *, per_token: bool) -> Term:
    """Return the relative loss per token of the chosen responses, weighted in proportion to beta."""
    return Term(NAME, "chosen_token", _chosen_loss, beta * (MEAN_WEIGHT if per_token else SUM_WEIGHT))


def build_label_anchor(beta: float) -> Term:
    """Return the term for labelled responses. It is divided by all tokens, since a step may have no good response."""
    return Term(NAME, "token", _good_loss, beta * SUM_WEIGHT)


def _chosen_loss(outputs: Outputs, batch: PreferenceBatch) -> tuple[Tensor, Metrics]:
    return _compute_relative_losses(outputs, batch)[batch.chosen].sum(), {}


def _good_loss(outputs: Outputs, batch: LabelledBatch) -> tuple[Tensor, Metrics]:
    return _compute_relative_losses(outputs, batch)[batch.label].sum(), {}


def _compute_relative_losses(outputs: Outputs, batch: PreferenceBatch | LabelledBatch) -> Tensor:
    """Return each response's negative log-likelihood [S], divided by its mean per token under the reference.

    A predictable response is held firmly. An open-ended one is only one of many, and imitating it would drown the
    preference. Without a reference, the policy takes its place.
    """
    reference = outputs.logprobs.detach() if batch.reference_logprobs is None else batch.reference_logprobs
    scales = -response_sums(reference, batch) / response_lengths(batch)
    return -response_logprobs(outputs, batch) / scales.clamp(MIN_LOSS, MAX_LOSS)


def find_anchor(algorithm: Algorithm[Any], recipe: Recipe) -> Term | None:
    """Return the term that `train.safeguards` adds to a run's loss, if any."""
    return algorithm.safeguard(recipe.settings) if recipe.train.safeguards else None


def build_training_passes(algorithm: Algorithm[Any], recipe: Recipe) -> tuple[Pass, ...]:
    """Return the algorithm's passes with its safeguard. The held-out loss is computed without it."""
    (first, *others), anchor = algorithm.passes(recipe.settings), find_anchor(algorithm, recipe)
    if anchor is None:
        return (first, *others)
    terms = [replace(term, fn=partial(_call_with_protected_endings, term.fn)) for term in first.terms]
    return (replace(first, terms=(*terms, anchor)), *others)


def _call_with_protected_endings(loss: LossFn[Any], outputs: Outputs, batch: TokenBatch) -> tuple[Tensor, Metrics]:
    if isinstance(batch, PreferenceBatch):
        logprobs = outputs.logprobs
        outputs = outputs.with_logprobs(torch.where(find_shared_endings(batch), logprobs.detach(), logprobs))
    return loss(outputs, batch)


def find_shared_endings(batch: PreferenceBatch) -> Tensor:
    """Return a mask [B, T] of the last tokens of each rejected response that the chosen response also ends with."""
    ids, in_loss = batch.input_ids.flatten(), batch.loss_mask.flatten()
    chosen, rejected = batch.sequence_ends[batch.chosen], batch.sequence_ends[batch.rejected]
    mask, is_shared = torch.zeros_like(in_loss), torch.ones_like(chosen, dtype=torch.bool)
    owners = batch.sequence_ids.flatten()
    for offset in range(ENDING_TOKENS):  # The tokens of a response are adjacent.
        left, right = chosen - offset, rejected - offset
        is_shared &= (ids[left] == ids[right]) & in_loss[left] & in_loss[right]
        is_shared &= (owners[left] == batch.chosen) & (owners[right] == batch.rejected)
        mask[right] |= is_shared
    return mask.view_as(batch.loss_mask)


def describe_anchor(anchor: Term) -> str:
    endings = ", and does not penalise an ending that both responses share" * (anchor.unit == "chosen_token")
    return (
        f"safeguards: the loss includes {anchor.weight:.3g} times the negative log-likelihood of the preferred "
        f"responses relative to its start{endings} (metric loss/{anchor.name}; train.safeguards=false gives the "
        "textbook loss)"
    )

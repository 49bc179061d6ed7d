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

from fairlead.algorithms.shared.context import RunContext
from fairlead.algorithms.shared.offline.responses import chosen_nll, response_logprobs
from fairlead.algorithms.shared.preferred import score_preferred
from fairlead.results.tracking import RunDirectory
from fairlead.types import Algorithm, LabelledBatch, LossFn, Metrics, Outputs, Pass, PreferenceBatch, Term, TokenBatch

FILE_NAME = "safeguards.json"
NAME = "safeguard"
SUM_WEIGHT = 7.0
"""The term's weight per unit of beta, for a loss on summed log-probabilities, before it is divided by the loss of the
starting model. At DPO's default beta, the term then starts at 0.7, as the DPO loss does."""
MEAN_WEIGHT = 0.35
"""The same for a loss on mean log-probabilities, whose beta is about 20 times larger."""
MIN_START_LOSS = 0.7
MAX_START_LOSS = 3.5
"""The bounds on that divisor. At DPO's default beta, they keep its weight between the published values 1 and 0.2."""
ENDING_TOKENS = 2
"""The length of a protected ending: typically a full stop and the end token."""


def build_pair_anchor(beta: float, *, per_token: bool) -> Term:
    """Return the mean negative log-likelihood per token of the chosen responses, weighted in proportion to beta."""
    return Term(NAME, "chosen_token", chosen_nll, beta * (MEAN_WEIGHT if per_token else SUM_WEIGHT))


def build_label_anchor(beta: float) -> Term:
    """Return the term for labelled responses. It is divided by all tokens, since a step may have no good response."""
    return Term(NAME, "token", _good_nll, beta * SUM_WEIGHT)


def _good_nll(outputs: Outputs, batch: LabelledBatch) -> tuple[Tensor, Metrics]:
    return -response_logprobs(outputs, batch)[batch.label].sum(), {}


def find_anchor(algorithm: Algorithm[Any], stage: RunContext) -> Term | None:
    """Return the term that `train.safeguards` adds to a run's loss, if any.

    All ranks must make the first call together, while the model has its starting weights.
    """
    recipe = stage.recipe
    anchor = algorithm.safeguard(recipe.settings) if recipe.train.safeguards else None
    if anchor is None:
        return None
    return replace(anchor, weight=anchor.weight / stage.once(_find_start_loss))


def read_calibration(stage: RunContext) -> dict[str, Any]:
    """Return the content of a resumed run's safeguards.json, or an empty dict. All ranks must call this together."""

    def read() -> dict[str, Any]:
        if not (stage.folder / FILE_NAME).is_file():
            return {}
        return RunDirectory(stage.folder).read_json(FILE_NAME)

    return stage.ranks.broadcast(read)


def _find_start_loss(stage: RunContext) -> float:
    """Return the starting model's nats per token on preferred responses. A resumed run reads the stored value.

    A lower initial loss gives the likelihood term more weight. A response with a high loss is only one of many that
    would do, so imitating it closely would outweigh the preference.
    """
    directory = RunDirectory(stage.folder)
    ranks = stage.ranks
    if stored := read_calibration(stage):
        return stored["start_loss"]
    with stage.progress("calibrating the safeguards"):
        rows = score_preferred(stage)
    sums = ranks.sums({"loss": -sum(float(row.sum()) for row in rows), "tokens": sum(map(len, rows))})
    loss_per_token = sums["loss"] / max(1, sums["tokens"])
    loss = round(min(max(loss_per_token, MIN_START_LOSS), MAX_START_LOSS), 2)
    if ranks.is_main_process and stage.folder.is_dir():
        directory.write_json(FILE_NAME, {"start_loss": loss})
    return loss


def build_training_passes(algorithm: Algorithm[Any], stage: RunContext) -> tuple[Pass, ...]:
    """Return the algorithm's passes with its safeguards. The held-out loss is computed without them."""
    first, *others = algorithm.passes(stage.settings)
    anchor = find_anchor(algorithm, stage)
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
    ids = batch.input_ids.flatten()
    in_loss = batch.loss_mask.flatten()
    chosen = batch.sequence_ends[batch.chosen]
    rejected = batch.sequence_ends[batch.rejected]
    mask = torch.zeros_like(in_loss)
    is_shared = torch.ones_like(chosen, dtype=torch.bool)
    owners = batch.sequence_ids.flatten()
    for offset in range(ENDING_TOKENS):  # The tokens of a response are adjacent.
        left = chosen - offset
        right = rejected - offset
        is_shared &= (ids[left] == ids[right]) & in_loss[left] & in_loss[right]
        is_shared &= (owners[left] == batch.chosen) & (owners[right] == batch.rejected)
        mask[right] |= is_shared
    return mask.view_as(batch.loss_mask)


def describe_anchor(anchor: Term) -> str:
    endings = ""
    if anchor.unit == "chosen_token":
        endings = ", and does not penalise an ending that both responses share"
    return (
        f"safeguards: the loss includes {anchor.weight:.3g} times the negative log-likelihood per token of the "
        f"preferred responses{endings} (metric loss/{anchor.name}; train.safeguards=false gives the textbook loss)"
    )

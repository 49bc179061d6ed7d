"""Contrastive preference optimisation (Xu et al. 2024).

This is DPO with a uniform reference, so no reference model is needed, plus an SFT loss on the chosen responses.
"""

from __future__ import annotations

from functools import partial

from torch import Tensor

from fairlead.algorithms.settings.cpo import Settings
from fairlead.algorithms.shared.offline.pairwise import pair_algorithm
from fairlead.algorithms.shared.offline.responses import chosen_nll, pair_metrics, response_logprobs
from fairlead.ops.preference import dpo_sigmoid, hinge, ipo
from fairlead.types import Metrics, Outputs, Pass, PreferenceBatch, Term


def cpo_term(outputs: Outputs, batch: PreferenceBatch, *, settings: Settings) -> tuple[Tensor, Metrics]:
    """Return the loss summed over pairs. The unit is ``pair``."""
    logps = response_logprobs(outputs, batch, settings)
    beta = settings.beta
    chosen = logps[batch.chosen]
    rejected = logps[batch.rejected]
    if settings.loss == "sigmoid":
        losses = dpo_sigmoid(chosen, rejected, beta=beta, label_smoothing=settings.label_smoothing)
    else:
        losses = (hinge if settings.loss == "hinge" else ipo)(chosen, rejected, beta=beta)
    return losses.sum(), pair_metrics(outputs, batch, beta * logps.detach())


def passes(settings: Settings) -> tuple[Pass, ...]:
    terms = [Term("cpo", "pair", partial(cpo_term, settings=settings))]
    if settings.sft_weight:
        terms.append(Term("sft", "chosen_token", chosen_nll, settings.sft_weight))
    return (Pass("policy", tuple(terms), frozenset({"logprobs"})),)


ALGORITHM = pair_algorithm("cpo", Settings, passes)

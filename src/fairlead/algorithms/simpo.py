"""SimPO (Meng et al. 2024), which uses the mean log-probability per token as the reward and needs no reference
model.

Setting ``alpha`` gives AlphaPO (Gupta et al. 2025), and adding an SFT loss gives CPO-SimPO.
"""

from __future__ import annotations

from dataclasses import replace
from functools import partial

from torch import Tensor

from fairlead.algorithms.settings.simpo import Settings
from fairlead.algorithms.shared.offline.likelihood_terms import build_pair_likelihood
from fairlead.algorithms.shared.offline.pairwise import pair_algorithm
from fairlead.algorithms.shared.offline.responses import LengthSettings, chosen_nll, pair_metrics, response_logprobs
from fairlead.ops.preference import simpo
from fairlead.types import Metrics, Outputs, Pass, PreferenceBatch, Term

LENGTH_NORMALIZED = LengthSettings(length="mean")


def simpo_term(outputs: Outputs, batch: PreferenceBatch, *, settings: Settings) -> tuple[Tensor, Metrics]:
    """Return the loss summed over pairs. The unit is ``pair``."""
    means = response_logprobs(outputs, batch, LENGTH_NORMALIZED)
    losses = simpo(
        means[batch.chosen], means[batch.rejected], beta=settings.beta, gamma=settings.gamma, alpha=settings.alpha
    )
    return losses.sum(), pair_metrics(outputs, batch, settings.beta * means.detach())


def passes(settings: Settings) -> tuple[Pass, ...]:
    terms = [Term("simpo", "pair", partial(simpo_term, settings=settings))]
    if settings.sft_weight:
        terms.append(Term("sft", "chosen_token", chosen_nll, settings.sft_weight))
    return (Pass("policy", tuple(terms), frozenset({"logprobs"})),)


def safeguard(settings: Settings) -> Term | None:
    """Return the likelihood term, unless the user has chosen a weight for it."""
    return None if settings.sft_weight else build_pair_likelihood(settings.beta, per_token=True)


ALGORITHM = replace(pair_algorithm("simpo", Settings, passes, per_token=True), safeguard=safeguard)

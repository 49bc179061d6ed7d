"""The likelihood terms that suit the preference losses, in proportion to their beta.

An algorithm only declares its term, as `Algorithm.safeguard`. The intervention `preferred_likelihood` adds it.
"""

from __future__ import annotations

from torch import Tensor

from fairlead.algorithms.shared.offline.responses import chosen_nll, response_logprobs
from fairlead.types import LabelledBatch, Metrics, Outputs, Term

NAME = "preferred_likelihood"
SUM_WEIGHT = 7.0
"""The term's weight per unit of beta, for a loss on summed log-probabilities, before it is divided by the loss of the
starting model. At DPO's default beta, the term then starts at 0.7, as the DPO loss does."""
MEAN_WEIGHT = 0.35
"""The same for a loss on mean log-probabilities, whose beta is about 20 times larger."""


def build_pair_likelihood(beta: float, *, per_token: bool) -> Term:
    """Return the mean negative log-likelihood per token of the chosen responses."""
    return Term(NAME, "chosen_token", chosen_nll, beta * (MEAN_WEIGHT if per_token else SUM_WEIGHT))


def build_label_likelihood(beta: float) -> Term:
    """Return the term for labelled responses. It is divided by all tokens, since a step may have no good response."""
    return Term(NAME, "token", _good_nll, beta * SUM_WEIGHT)


def _good_nll(outputs: Outputs, batch: LabelledBatch) -> tuple[Tensor, Metrics]:
    return -response_logprobs(outputs, batch)[batch.label].sum(), {}

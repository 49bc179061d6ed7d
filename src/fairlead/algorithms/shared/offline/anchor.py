"""The safeguard of the preference losses: a likelihood term for the preferred responses (Pang et al. 2024).

A preference loss only widens the gap between two responses. It usually does so by making both less likely, and the
probability moves to loops and generic text that the data do not contain. The term keeps it on the preferred responses.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from torch import Tensor

from fairlead.algorithms.shared.offline.responses import chosen_nll, response_logprobs
from fairlead.config import Recipe
from fairlead.types import Algorithm, LabelledBatch, Metrics, Outputs, Pass, Term

NAME = "safeguard"
SUM_WEIGHT = 3.0
"""The term's weight per unit of beta, for a loss on summed log-probabilities. At DPO's default beta, it is 0.3."""
MEAN_WEIGHT = 0.15
"""The same for a loss on mean log-probabilities, whose beta is about 20 times larger."""


def build_pair_anchor(beta: float, *, per_token: bool) -> Term:
    """Return the mean negative log-likelihood per token of the chosen responses, weighted in proportion to beta."""
    return Term(NAME, "chosen_token", chosen_nll, beta * (MEAN_WEIGHT if per_token else SUM_WEIGHT))


def build_label_anchor(beta: float) -> Term:
    """Return the term for labelled responses. It is divided by all tokens, since a step may have no good response."""
    return Term(NAME, "token", _good_nll, beta * SUM_WEIGHT)


def _good_nll(outputs: Outputs, batch: LabelledBatch) -> tuple[Tensor, Metrics]:
    return -response_logprobs(outputs, batch)[batch.label].sum(), {}


def find_anchor(algorithm: Algorithm[Any], recipe: Recipe) -> Term | None:
    """Return the term that `train.safeguards` adds to a run's loss, if any."""
    return algorithm.safeguard(recipe.settings) if recipe.train.safeguards else None


def build_training_passes(algorithm: Algorithm[Any], recipe: Recipe) -> tuple[Pass, ...]:
    """Return the algorithm's passes with its safeguard. The held-out loss is computed without it."""
    (first, *others), anchor = algorithm.passes(recipe.settings), find_anchor(algorithm, recipe)
    return (first if anchor is None else replace(first, terms=(*first.terms, anchor)), *others)


def describe_anchor(anchor: Term) -> str:
    return (
        f"safeguards: the loss includes {anchor.weight:.3g} times the negative log-likelihood per token of the "
        f"preferred responses (metric loss/{anchor.name}; train.safeguards=false gives the textbook loss)"
    )

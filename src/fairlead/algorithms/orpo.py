"""ORPO (Hong et al. 2024): an SFT loss on the chosen responses plus an odds-ratio loss on the pair.

It needs neither a reference model nor a preceding SFT stage. The SFT loss covers only the response, unless
`sft_on_prompt` is set.
"""

from __future__ import annotations

from functools import partial

import torch
from torch import Tensor

from fairlead.algorithms.settings.orpo import Settings
from fairlead.algorithms.shared.offline.pairwise import pair_algorithm
from fairlead.algorithms.shared.offline.responses import LengthSettings, chosen_nll, pair_metrics, response_logprobs
from fairlead.ops.preference import log_odds, odds_ratio
from fairlead.types import Mean, Metrics, Outputs, Pass, PreferenceBatch, Term

LENGTH_NORMALIZED = LengthSettings(length="mean")


def odds_ratio_term(outputs: Outputs, batch: PreferenceBatch, *, settings: Settings) -> tuple[Tensor, Metrics]:
    """Return the odds-ratio loss summed over pairs. The unit is ``pair``."""
    means = response_logprobs(outputs, batch, LENGTH_NORMALIZED)
    chosen = means[batch.chosen]
    rejected = means[batch.rejected]
    with torch.no_grad():
        odds = Mean((log_odds(chosen) - log_odds(rejected)).sum(), batch.counts["pair"])
    metrics = pair_metrics(outputs, batch, settings.weight * means.detach())
    return odds_ratio(chosen, rejected).sum(), {**metrics, "log_odds_ratio": odds}


def nll_with_prompts(outputs: Outputs, batch: PreferenceBatch) -> tuple[Tensor, Metrics]:
    """Return the negative log-likelihood of the chosen responses, and of the prompts that follow the pairs."""
    logprobs = response_logprobs(outputs, batch)
    return -logprobs[batch.chosen].sum() - logprobs[2 * len(batch.chosen) :].sum(), {}


def passes(settings: Settings) -> tuple[Pass, ...]:
    terms = (
        Term("sft", "chosen_token", nll_with_prompts if settings.sft_on_prompt else chosen_nll),
        Term("odds_ratio", "pair", partial(odds_ratio_term, settings=settings), settings.weight),
    )
    return (Pass("policy", terms, frozenset({"logprobs"})),)


ALGORITHM = pair_algorithm(
    "orpo", Settings, passes, per_token=True, console_metrics=("loss", "rewards/accuracies", "log_odds_ratio")
)

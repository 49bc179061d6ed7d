"""A custom algorithm: SLiC-HF (Zhao et al. 2023), a hinge loss on the log-probabilities of a pair plus an SFT loss.

    fairlead train sft algorithm=examples.own_algorithm:ALGORITHM model.path=runs/sft data.path=pairs.jsonl slic.delta=2

It gets the same training loop, packing, adapters, checkpoints, evaluation, alarms and report as a shipped algorithm.
"""

from __future__ import annotations

from functools import partial

from pydantic import Field
from torch import Tensor

from fairlead.algorithms.shared.offline.pairwise import pair_source
from fairlead.algorithms.shared.offline.responses import chosen_nll, pair_metrics, response_logprobs
from fairlead.config import Section
from fairlead.types import Algorithm, Metrics, Outputs, Pass, Preference, PreferenceBatch, Term


class Settings(Section):
    """The recipe's section ``slic``. Each docstring is the help text of its setting."""

    delta: float = Field(default=1.0, gt=0)
    """The margin, in nats, by which the chosen response should be more likely than the rejected one."""
    sft_weight: float = Field(default=0.1, ge=0)
    """The weight of the per-token negative log-likelihood of the chosen responses."""


def hinge(outputs: Outputs, batch: PreferenceBatch, *, delta: float) -> tuple[Tensor, Metrics]:
    """Return the sum of max(0, delta - log p(chosen) + log p(rejected)). The loop divides by the number of pairs."""
    logprobs = response_logprobs(outputs, batch)  # [responses]
    margins = logprobs[batch.chosen] - logprobs[batch.rejected]
    return (delta - margins).relu().sum(), pair_metrics(outputs, batch, logprobs.detach())


def passes(settings: Settings) -> tuple[Pass, ...]:
    """Return one forward and backward pass of the policy with two loss terms, averaged per pair and per token."""
    terms = (
        Term("hinge", "pair", partial(hinge, delta=settings.delta)),
        Term("sft", "chosen_token", chosen_nll, settings.sft_weight),
    )
    return (Pass("policy", terms, needs=frozenset({"logprobs"})),)


ALGORITHM = Algorithm(
    name="slic",
    settings=Settings,
    record=lambda settings: Preference,
    roles=lambda settings: ("policy",),
    passes=passes,
    source=lambda stage: pair_source(stage, stage.records, "train"),
    evaluation=lambda stage: stage.loss_evaluation(
        passes(stage.settings), pair_source(stage, stage.eval_records, "eval").in_order
    ),
    console_metrics=("loss", "rewards/accuracies", "rewards/margins"),
)

"""Supervised fine-tuning: the responses' tokens count, end-of-sequence included; prompts do not."""

from __future__ import annotations

from collections.abc import Callable, Sequence

import torch
from torch import Tensor

from fairlead.algorithms.settings.sft import Settings
from fairlead.algorithms.shared.context import RunContext
from fairlead.algorithms.shared.likelihood import nll, with_perplexity
from fairlead.data.loader import DatasetSource
from fairlead.data.pack import token_batch
from fairlead.types import Algorithm, Demonstration, Metrics, Outputs, Pass, Term, TokenBatch


def dft(outputs: Outputs, batch: TokenBatch) -> tuple[Tensor, Metrics]:
    """-p log p of the counted tokens, p without gradient, summed; unit ``token``."""
    weights = torch.where(batch.loss_mask, outputs.logprobs.detach().exp(), 0.0)
    return -(weights * outputs.logprobs).sum(), {}


def passes(settings: Settings) -> tuple[Pass, ...]:
    term = Term(settings.loss, "token", dft if settings.loss == "dft" else nll)
    return (Pass("policy", (term,), frozenset({"logprobs"}), same_weight_per_token=settings.loss == "nll"),)


def source(stage: RunContext) -> DatasetSource:
    stage.models.embedding_noise = stage.settings.neftune_alpha
    return _source(stage, stage.records, "train")


def evaluation(stage: RunContext) -> Callable[[], dict[str, float]]:
    held_out = _source(stage, stage.eval_records, "eval")
    measure = stage.loss_evaluation(passes(Settings()), held_out.in_order)  # perplexity is of the likelihood
    return lambda: with_perplexity(measure())


def _source(stage: RunContext, records: Sequence[Demonstration], split: str) -> DatasetSource:
    trees, _ = stage.trees(records, split)
    share = not stage.settings.neftune_alpha  # each sequence has noise of its own
    return stage.dataset_source(
        [tree.num_tokens for tree in trees],
        lambda chosen: token_batch(
            [trees[i] for i in chosen], packed=stage.packed, pad_id=stage.pad_id, share_prefixes=share
        ),
    )


ALGORITHM = Algorithm(
    name="sft",
    settings=Settings,
    record=lambda _: Demonstration,
    roles=lambda _: ("policy",),
    passes=passes,
    source=source,
    evaluation=evaluation,
    console_metrics=("loss", "eval/perplexity", "learning_rate"),
    disable_dropout=False,
)

"""Supervised fine-tuning. The loss covers the response tokens, including the end-of-sequence token, but not the
prompt.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

import torch
from torch import Tensor

from fairlead.algorithms.settings.sft import Settings
from fairlead.algorithms.shared.context import RunContext
from fairlead.algorithms.shared.likelihood import measure_accuracy, nll, with_perplexity
from fairlead.data.batching.loader import DatasetSource
from fairlead.data.batching.pack import token_batch
from fairlead.data.splitting.heldout import prompt_key
from fairlead.types import Algorithm, Demonstration, Metrics, Outputs, Pass, Term, TokenBatch


def dft(outputs: Outputs, batch: TokenBatch) -> tuple[Tensor, Metrics]:
    """Return -p log p summed over the unmasked tokens, with the factor p detached. The unit is ``token``."""
    weights = torch.where(batch.loss_mask, outputs.logprobs.detach().exp(), 0.0)
    return -(weights * outputs.logprobs).sum(), measure_accuracy(outputs, batch)


def passes(settings: Settings) -> tuple[Pass, ...]:
    term = Term(settings.loss, "token", dft if settings.loss == "dft" else nll)
    return (Pass("policy", (term,), frozenset({"logprobs", "is_top"}), same_weight_per_token=settings.loss == "nll"),)


def source(stage: RunContext[Settings]) -> DatasetSource:
    stage.models.embedding_noise = stage.settings.neftune_alpha
    return _build_source(stage, stage.records, "train")


def evaluation(stage: RunContext[Settings]) -> Callable[[], dict[str, float]]:
    records = stage.eval_records
    if disputed := stage.disputed.heldout_prompts:  # Their loss rises as the model learns, and would count against it.
        records = [each for each in records if prompt_key(each) not in disputed] or records

    held_out = _build_source(stage, records, "eval")
    measure = stage.loss_evaluation(passes(Settings()), held_out.in_order)  # Perplexity needs the plain NLL loss.
    return lambda: with_perplexity(measure())


def _build_source(stage: RunContext[Settings], records: Sequence[Demonstration], split: str) -> DatasetSource:
    trees, _ = stage.trees(records, split)
    share_prefixes = not stage.settings.neftune_alpha  # NEFTune adds separate noise to each sequence.
    return stage.tree_source(
        trees,
        lambda indices: token_batch(
            [trees[i] for i in indices], packed=stage.packed, pad_id=stage.pad_id, share_prefixes=share_prefixes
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

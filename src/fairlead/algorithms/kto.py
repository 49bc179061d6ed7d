"""KTO (Ethayarajh et al. 2024), which trains on single responses labelled good or bad.

Each reward is compared with a reference point: the policy's KL to the reference model, estimated on all of a step's
prompts paired with responses to other prompts.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial

import torch
from torch import Tensor

from fairlead.algorithms.settings.kto import Settings
from fairlead.algorithms.shared.context import RunContext
from fairlead.algorithms.shared.offline.likelihood_terms import build_label_likelihood
from fairlead.algorithms.shared.offline.responses import log_ratios
from fairlead.algorithms.shared.offline.unpaired import label_metrics, label_source
from fairlead.data.batching.loader import DatasetSource
from fairlead.ops.preference import kto
from fairlead.types import Algorithm, Call, Labelled, LabelledBatch, Mean, Metrics, Outputs, Pass, Ranks, Term


def kto_term(outputs: Outputs, batch: LabelledBatch, *, settings: Settings) -> tuple[Tensor, Metrics]:
    """Return the loss summed over responses. The unit is ``sequence``."""
    ratios = log_ratios(outputs, batch)
    # The KL is the reference point that a response must beat. The loss apo_zero uses 0 instead.
    kl = batch.statistics["kl"] if settings.loss == "kto" else ratios.new_zeros(())
    losses = kto(ratios, batch.label, kl, beta=settings.beta)

    # The weights let a rare label count as much as a frequent one.
    weights = torch.full_like(losses, settings.undesirable_weight)
    weights[batch.label] = settings.desirable_weight

    metrics = label_metrics(outputs, batch, settings.beta * ratios.detach(), settings.beta * kl)
    return (weights * losses).sum(), {**metrics, "kl": Mean(float(kl), 1.0)}


def prepare(call: Call, batches: Sequence[LabelledBatch], ranks: Ranks) -> list[LabelledBatch]:
    """Compute the reference point: the mean log-ratio of the step's mismatched responses, but at least 0."""
    total = torch.zeros(())
    count = 0
    for batch in batches:
        assert batch.mismatched is not None
        logprobs = call(batch.mismatched, frozenset({"logprobs"})).logprobs.cpu()
        total = total + log_ratios(Outputs(logprobs=logprobs), batch.mismatched).sum()
        count += batch.mismatched.num_sequences
    sums = ranks.sums({"total": float(total), "count": count})
    kl = total.new_tensor(sums["total"] / sums["count"]).clamp(min=0)
    return [replace(batch, statistics={**batch.statistics, "kl": kl}) for batch in batches]


def passes(settings: Settings) -> tuple[Pass, ...]:
    term = Term("kto", "sequence", partial(kto_term, settings=settings))
    return (Pass("policy", (term,), frozenset({"logprobs"}), prepare=prepare if settings.loss == "kto" else None),)


def source(stage: RunContext[Settings]) -> DatasetSource:
    settings = stage.settings
    good = sum(record.label for record in stage.records)
    bad = len(stage.records) - good
    if good and bad and not 0.5 <= good * settings.desirable_weight / (bad * settings.undesirable_weight) <= 2:
        stage.notes.append(
            f"{good:,} good and {bad:,} bad responses count very unequally; set kto.desirable_weight=auto and "
            "kto.undesirable_weight=auto to balance them"
        )
    return label_source(stage, stage.records, "train", mismatch=stage.settings.loss == "kto")


def evaluation(stage: RunContext[Settings]) -> Callable[[], dict[str, float]]:
    held_out = label_source(stage, stage.eval_records, "eval", mismatch=stage.settings.loss == "kto")
    return stage.loss_evaluation(passes(stage.settings), held_out.in_order)


ALGORITHM = Algorithm(
    name="kto",
    settings=Settings,
    record=lambda _: Labelled,
    roles=lambda _: ("policy", "reference"),
    passes=passes,
    source=source,
    evaluation=evaluation,
    console_metrics=("loss", "rewards/accuracies", "kl"),
    reference=lambda _: "first",
    safeguard=lambda settings: build_label_likelihood(settings.beta / 2),  # Its slope is half of BCO's.
)

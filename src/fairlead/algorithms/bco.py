"""Binary classifier optimisation (Jung et al. 2024), which trains on single responses labelled good or bad.

The loss pushes the rewards of good responses above a threshold and those of bad ones below it. The threshold is the
average of the two classes' mean rewards over the whole step.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial

import torch
from torch import Tensor

from fairlead.algorithms.settings.bco import Settings
from fairlead.algorithms.shared.context import RunContext
from fairlead.algorithms.shared.offline.likelihood_terms import build_label_likelihood
from fairlead.algorithms.shared.offline.responses import log_ratios
from fairlead.algorithms.shared.offline.unpaired import label_metrics, label_source
from fairlead.data.batching.loader import DatasetSource
from fairlead.ops.preference import bco
from fairlead.types import Algorithm, Call, Labelled, LabelledBatch, Mean, Metrics, Outputs, Pass, Ranks, Term


def bco_term(outputs: Outputs, batch: LabelledBatch, *, settings: Settings) -> tuple[Tensor, Metrics]:
    """Return the loss summed over responses. The unit is ``sequence``."""
    rewards = settings.beta * log_ratios(outputs, batch)
    shift = batch.statistics["shift"]
    metrics = label_metrics(outputs, batch, rewards.detach(), shift)
    return bco(rewards, batch.label, shift).sum(), {**metrics, "rewards/shift": Mean(float(shift), 1.0)}


def prepare(call: Call, batches: Sequence[LabelledBatch], ranks: Ranks, *, settings: Settings) -> list[LabelledBatch]:
    """Compute the threshold over all micro-batches. If the step has only one class, use that class's mean reward."""
    rewards = [
        settings.beta * log_ratios(Outputs(logprobs=call(batch, frozenset({"logprobs"})).logprobs.cpu()), batch)
        for batch in batches
    ]
    all_rewards = ranks.gather_concat(rewards)
    label = ranks.gather_concat([batch.label for batch in batches])
    class_means = [all_rewards[mask].mean() for mask in (label, ~label) if bool(mask.any())]
    shift = torch.stack(class_means).mean()
    return [replace(batch, statistics={**batch.statistics, "shift": shift}) for batch in batches]


def passes(settings: Settings) -> tuple[Pass, ...]:
    term = Term("bco", "sequence", partial(bco_term, settings=settings))
    return (Pass("policy", (term,), frozenset({"logprobs"}), prepare=partial(prepare, settings=settings)),)


def source(stage: RunContext[Settings]) -> DatasetSource:
    return label_source(stage, stage.records, "train", mismatch=False)


def evaluation(stage: RunContext[Settings]) -> Callable[[], dict[str, float]]:
    held_out = label_source(stage, stage.eval_records, "eval", mismatch=False)
    return stage.loss_evaluation(passes(stage.settings), held_out.in_order)


ALGORITHM = Algorithm(
    name="bco",
    settings=Settings,
    record=lambda _: Labelled,
    roles=lambda _: ("policy", "reference"),
    passes=passes,
    source=source,
    evaluation=evaluation,
    console_metrics=("loss", "rewards/accuracies", "rewards/shift"),
    reference=lambda _: "first",
    safeguard=lambda settings: build_label_likelihood(settings.beta),
)

"""Direct preference optimisation (Rafailov et al. 2023) and its variants.

The implicit reward is the policy's log-ratio to the reference. Several losses can be combined with weights,
including an SFT loss on the chosen responses (RPO, MPO). Unless the reference is updated during training, its
log-probabilities are computed only once.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial

import torch
from torch import Tensor

from fairlead.algorithms.settings.dpo import LossSettings, Settings
from fairlead.algorithms.shared.context import RunContext
from fairlead.algorithms.shared.offline.dpo_losses import LOSSES, get_loss_settings
from fairlead.algorithms.shared.offline.likelihood_terms import build_pair_likelihood
from fairlead.algorithms.shared.offline.reference import ReferenceSyncSource, attach_reference
from fairlead.algorithms.shared.offline.responses import (
    LengthSettings,
    chosen_nll,
    log_ratios,
    pair_metrics,
    response_lengths,
    response_sums,
)
from fairlead.data.batching.loader import DatasetSource
from fairlead.data.batching.pack import preference_batch
from fairlead.errors import ConfigError
from fairlead.ops.preference import divergence_score
from fairlead.types import Algorithm, Call, Metrics, Outputs, Pass, Preference, PreferenceBatch, Ranks, Term


def transformed_log_ratios(outputs: Outputs, batch: PreferenceBatch, settings: LossSettings) -> Tensor:
    """Return each response's log-ratio [S], transformed for the configured divergence."""
    ratios = log_ratios(outputs, batch, settings)
    return divergence_score(ratios, settings.divergence, alpha=settings.divergence_alpha)


def pair_loss(
    outputs: Outputs, batch: PreferenceBatch, *, name: str, settings: LossSettings, measures: bool
) -> tuple[Tensor, Metrics]:
    """Return the loss called ``name``, summed over pairs. The unit is ``pair``. ``measures`` adds the metrics."""
    ratios = transformed_log_ratios(outputs, batch, settings)
    chosen = ratios[batch.chosen]
    rejected = ratios[batch.rejected]

    offset = _compute_offset(batch, settings)
    if offset is not None:
        # The offset is in the unit of rewards, and the loss multiplies log-ratios by beta to get those.
        chosen = chosen + offset / settings.beta

    # A loss takes its own settings, and some take statistics that `prepare` has computed over the whole step.
    loss = LOSSES[name]
    kwargs = {key: getattr(settings, key) for key in get_loss_settings(loss)}
    kwargs |= {key: batch.statistics[f"{name}/{key}"] for key in loss.statistics}
    losses = loss.function(chosen, rejected, **kwargs)
    if settings.weighting == "wpo":
        losses = losses * _compute_wpo_weights(outputs, batch)

    implicit_rewards = settings.beta * ratios.detach()
    metrics = pair_metrics(outputs, batch, implicit_rewards) if measures else {}
    return losses.sum(), metrics


def _compute_offset(batch: PreferenceBatch, settings: LossSettings) -> Tensor | None:
    """Return the offset [P] that margins and the length penalty add to each pair's reward difference."""
    offset = None
    if settings.margin_coef and batch.margin is not None:
        offset = -settings.margin_coef * batch.margin
    if settings.length_penalty:
        lengths = response_lengths(batch)
        length_offset = settings.length_penalty * (lengths[batch.chosen] - lengths[batch.rejected])
        offset = length_offset if offset is None else offset + length_offset
    return offset


def _compute_wpo_weights(outputs: Outputs, batch: PreferenceBatch) -> Tensor:
    """Return the detached WPO weight of each pair [P].

    It is the product, over both responses, of exp(mean(log p - log sum p^2)) (Zhou et al. 2024, section 3.2).
    """
    excess = (outputs.logprobs - outputs.collision).detach()
    means = response_sums(excess, batch, LengthSettings(length="mean"))
    return (means[batch.chosen] + means[batch.rejected]).exp()


_NEEDS = frozenset({"logprobs"})


def prepare(
    call: Call, batches: Sequence[PreferenceBatch], ranks: Ranks, *, settings: LossSettings, moves: bool
) -> list[PreferenceBatch]:
    """Add what the losses need from the whole step to its micro-batches.

    That is the reference log-probabilities if the reference is updated during training (``moves``), and the
    statistics of losses that couple the pairs of a step.
    """
    if moves:
        batches = [
            replace(batch, reference_logprobs=call(batch, _NEEDS, role="reference").logprobs.cpu()) for batch in batches
        ]
    if not _couples_pairs(settings):
        return list(batches)
    ratios = [
        transformed_log_ratios(Outputs(logprobs=call(batch, _NEEDS).logprobs.cpu()), batch, settings)
        for batch in batches
    ]
    reference_sums = [response_sums(_get_reference(batch), batch, settings) for batch in batches]
    num_pairs = [int(batch.counts["pair"]) for batch in batches]
    offset = sum(ranks.gather(sum(num_pairs))[: ranks.rank])

    def gather_sides(values: Sequence[Tensor]) -> tuple[Tensor, Tensor]:
        chosen = [value[batch.chosen] for value, batch in zip(values, batches, strict=True)]
        rejected = [value[batch.rejected] for value, batch in zip(values, batches, strict=True)]
        return ranks.gather_concat(chosen), ranks.gather_concat(rejected)

    batch_statistics: list[dict[str, Tensor]] = [dict(batch.statistics) for batch in batches]
    for name in settings.weights:
        loss = LOSSES.get(name)
        if loss is None or loss.prepare is None:
            continue
        for key, values in loss.prepare(*gather_sides(ratios), *gather_sides(reference_sums)).items():
            local = values[offset : offset + sum(num_pairs)]
            for statistics, part in zip(batch_statistics, torch.split(local, num_pairs), strict=True):
                statistics[f"{name}/{key}"] = part
    return [replace(batch, statistics=statistics) for batch, statistics in zip(batches, batch_statistics, strict=True)]


def _couples_pairs(settings: LossSettings) -> bool:
    return any(name in LOSSES and LOSSES[name].prepare is not None for name in settings.weights)


def _get_reference(batch: PreferenceBatch) -> Tensor:
    assert batch.reference_logprobs is not None
    return batch.reference_logprobs


def passes(settings: Settings) -> tuple[Pass, ...]:
    return (loss_pass(settings, moves=settings.ref_model_sync_steps is not None),)


def loss_pass(settings: LossSettings, *, moves: bool = False, temperature: float = 1.0) -> Pass:
    """Return the pass for the configured losses. With ``moves``, the reference is run at every step."""
    terms: list[Term] = []
    for name, weight in settings.weights.items():
        if name == "sft":
            terms.append(Term("sft", "chosen_token", chosen_nll, weight))
        else:
            measures = not any(term.unit == "pair" for term in terms)
            fn = partial(pair_loss, name=name, settings=settings, measures=measures)
            terms.append(Term(name, "pair", fn, weight))
    needs = {"logprobs"}
    if settings.weighting == "wpo":
        needs.add("collision")
    if "entropy" in settings.measure:
        needs.add("entropy")
    if "logits" in settings.measure:
        needs.add("mean_logit")
    needs_prepare = moves or _couples_pairs(settings)
    return Pass(
        "policy",
        tuple(terms),
        frozenset(needs),
        temperature,
        prepare=partial(prepare, settings=settings, moves=moves) if needs_prepare else None,
    )


def safeguard(settings: Settings) -> Term | None:
    """Return the likelihood term, unless the user has chosen a weight for it in the loss."""
    if "sft" in settings.weights:
        return None
    return build_pair_likelihood(settings.beta, per_token=settings.length == "mean")


def source(stage: RunContext[Settings]) -> DatasetSource | ReferenceSyncSource:
    settings = stage.settings
    dataset = _build_source(stage, stage.records, "train")
    if settings.ref_model_sync_steps is None:
        return dataset
    if stage.models.is_peft and settings.ref_model_mixup_alpha < 1:
        raise ConfigError(
            f"dpo.ref_model_mixup_alpha={settings.ref_model_mixup_alpha} interpolates weights, which LoRA "
            "adapters do not support",
            hint="set dpo.ref_model_mixup_alpha=1, or train all weights",
        )
    return ReferenceSyncSource(dataset, stage.models, settings.ref_model_sync_steps, settings.ref_model_mixup_alpha)


def evaluation(stage: RunContext[Settings]) -> Callable[[], dict[str, float]]:
    return stage.loss_evaluation(passes(stage.settings), _build_source(stage, stage.eval_records, "eval").in_order)


def _build_source(stage: RunContext[Settings], records: Sequence[Preference], split: str) -> DatasetSource:
    trees, kept = stage.trees(records, split)
    reference: Callable[[int], list[Tensor]] | None = None

    def collate(indices: Sequence[int]) -> PreferenceBatch:
        return preference_batch(
            [trees[i] for i in indices],
            packed=stage.packed,
            pad_id=stage.pad_id,
            margins=[records[kept[i]].margin for i in indices] if stage.settings.margin_coef else None,
            reference_logprobs=None if reference is None else [row for i in indices for row in reference(i)],
        )

    # The data set comes first, because the reference is computed only for the rows that it will read.
    dataset = stage.tree_source(trees, collate)
    if not stage.settings.ref_model_sync_steps:
        reference = attach_reference(stage, dataset, trees, split)
    return dataset


ALGORITHM = Algorithm(
    name="dpo",
    settings=Settings,
    record=lambda _: Preference,
    roles=lambda _: ("policy", "reference"),
    passes=passes,
    source=source,
    evaluation=evaluation,
    console_metrics=("loss", "rewards/accuracies", "rewards/margins"),
    reference=lambda settings: "first" if settings.ref_model_sync_steps is None else "moving",
    safeguard=safeguard,
)

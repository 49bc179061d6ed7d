"""Reward modelling, with a scalar head at the last token of each response.

The model trains on pairs (Bradley-Terry), on rankings of K responses in one row (all pairs, or Plackett-Luce), on
ratings, or on binary labels. One backbone can carry several heads: an ensemble in which each head has its own
bootstrap sample, or one head per attribute.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

import torch
from torch import Tensor

from fairlead.algorithms.settings.reward import Settings
from fairlead.algorithms.shared.context import RunContext
from fairlead.algorithms.shared.offline.reward_data import reward_source
from fairlead.data.batching.loader import DatasetSource
from fairlead.ops.scores import attribute_pairs, bradley_terry, centring_loss, disagreement, plackett_luce
from fairlead.types import (
    Algorithm,
    LabelledBatch,
    Mean,
    Metrics,
    Outputs,
    Pass,
    PreferenceBatch,
    RankingBatch,
    Term,
)

# --- losses --------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class PairScores:
    """The scores of each pair. Shapes are [P, K] for K heads, or [P] if each pair belongs to a single attribute."""

    chosen: Tensor
    rejected: Tensor
    margin: Tensor | None
    """[P, 1] or [P] margins."""
    weight: Tensor
    """The weight of each pair, times its bootstrap count. The pairs of one ranking and attribute sum to 1."""
    attribute: Tensor | None = None
    """[P] the attribute that each pair belongs to."""

    @classmethod
    def of(cls, outputs: Outputs, batch: PreferenceBatch) -> PairScores:
        scores = outputs.head_scores
        if isinstance(batch, RankingBatch) and batch.attributes is not None:
            better, worse, attribute = attribute_pairs(batch.attributes, batch.group)
            margin = batch.attributes[better, attribute] - batch.attributes[worse, attribute]
            weight = _compute_group_weights(batch.group[better] * scores.shape[1] + attribute, scores)
            return cls(scores[better, attribute], scores[worse, attribute], margin, weight, attribute)
        weight = scores.new_ones(1)
        times = batch.times
        if isinstance(batch, RankingBatch):
            group = batch.group[batch.chosen]
            weight = _compute_group_weights(group, scores)[:, None]
            times = None if times is None else times[group]
        margin = None if batch.margin is None else batch.margin[:, None]
        return cls(scores[batch.chosen], scores[batch.rejected], margin, weight if times is None else weight * times)

    def summed(self, losses: Tensor) -> Tensor:
        """Weight the losses, average them over heads and sum them over pairs."""
        weighted = losses * self.weight
        return (weighted.mean(1) if weighted.dim() == 2 else weighted).sum()


def _compute_group_weights(group: Tensor, like: Tensor) -> Tensor:
    """Return 1 / the size of each pair's group. [P] -> [P]"""
    ordered = group.sort().values  # `bincount` would wait for a GPU.
    sizes = torch.searchsorted(ordered, group, right=True) - torch.searchsorted(ordered, group)
    return sizes.to(like.dtype).reciprocal()


def pairwise_term(outputs: Outputs, batch: PreferenceBatch, *, settings: Settings) -> tuple[Tensor, Metrics]:
    """Return the Bradley-Terry loss, averaged over heads and summed over pairs.

    The unit is ``pair``, or ``ranking`` if the pairs of a ranking share a total weight of 1. With attributes, each
    attribute has its own pairs and the unit is ``attribute_ranking``.
    """
    pairs = PairScores.of(outputs, batch)
    margin = None if pairs.margin is None or not settings.margin_coef else settings.margin_coef * pairs.margin
    losses = bradley_terry(pairs.chosen, pairs.rejected, margin=margin, label_smoothing=settings.label_smoothing)
    return pairs.summed(losses), _compute_metrics(outputs, batch, settings)


def centring_term(outputs: Outputs, batch: PreferenceBatch) -> tuple[Tensor, Metrics]:
    """Return the centring penalty (chosen + rejected)^2, reduced in the same way as `pairwise_term`."""
    pairs = PairScores.of(outputs, batch)
    return pairs.summed(centring_loss(pairs.chosen, pairs.rejected)), {}


def listwise_term(outputs: Outputs, batch: RankingBatch, *, settings: Settings) -> tuple[Tensor, Metrics]:
    """Return the Plackett-Luce loss, averaged over heads and summed over rankings. The unit is ``ranking``."""
    rankings = int(batch.counts["ranking"])
    columns = outputs.head_scores.unbind(1)
    losses = torch.stack([plackett_luce(column, batch.group, batch.level, rankings) for column in columns], 1)
    losses = losses if batch.times is None else losses * batch.times
    return losses.mean(1).sum(), _compute_metrics(outputs, batch, settings)


def regression_term(outputs: Outputs, batch: RankingBatch, *, settings: Settings) -> tuple[Tensor, Metrics]:
    """Return the squared error to the ratings, averaged over heads and summed over responses.

    The unit is ``sequence``. With attributes, the sum runs over all known ratings and the unit is
    ``attribute_rating``.
    """
    scores = outputs.head_scores
    metrics = _compute_metrics(outputs, batch, settings)
    if batch.attributes is None:
        assert batch.rating is not None
        errors = (scores - batch.rating[:, None].to(scores.dtype)).square()
        errors = errors if batch.times is None else errors * batch.times[batch.group]
        return errors.mean(1).sum(), metrics
    is_rated = ~batch.attributes.isnan()
    errors = (scores[is_rated] - batch.attributes[is_rated].to(scores.dtype)).square()
    attribute = is_rated.nonzero()[:, 1]
    for k, name in enumerate(settings.names):
        if len(attribute_errors := errors.detach()[attribute == k]):
            metrics[f"rewards/error/{name}"] = Mean(attribute_errors.sum(), float(len(attribute_errors)))
    return errors.sum(), metrics


def binary_term(outputs: Outputs, batch: LabelledBatch, *, settings: Settings) -> tuple[Tensor, Metrics]:
    """Return the logistic loss of the labels, summed over responses. The unit is ``sequence``."""
    scores = outputs.scores
    good = batch.label
    losses = bradley_terry(
        torch.where(good, scores, -scores), torch.zeros_like(scores), label_smoothing=settings.label_smoothing
    )
    num_correct = torch.where(good, scores > 0, scores < 0).sum()
    metrics: Metrics = {"rewards/accuracies": Mean(num_correct, batch.counts["sequence"])}
    for name, side in (("chosen", good), ("rejected", ~good)):
        metrics[f"rewards/{name}"] = Mean(scores.detach()[side].sum(), side.sum())
    return losses.sum(), metrics


@torch.no_grad()
def _compute_metrics(outputs: Outputs, batch: PreferenceBatch, settings: Settings) -> Metrics:
    """Return the metrics of the combined score on the batch's pairs, and the accuracy of each head."""
    chosen = outputs.scores[batch.chosen]
    rejected = outputs.scores[batch.rejected]
    pairs = batch.counts["pair"]
    metrics = {
        "rewards/accuracies": Mean(_compute_accuracy(chosen, rejected).sum(), pairs),
        "rewards/chosen": Mean(chosen.sum(), pairs),
        "rewards/rejected": Mean(rejected.sum(), pairs),
        "rewards/margins": Mean((chosen - rejected).sum(), pairs),
    }
    if settings.names:
        compared = PairScores.of(outputs, batch)
        correct = _compute_accuracy(compared.chosen, compared.rejected)
        for k, name in enumerate(settings.names):
            head_correct = correct[:, k] if compared.attribute is None else correct[compared.attribute == k]
            metrics[f"rewards/accuracies/{name}"] = Mean(head_correct.sum(), float(len(head_correct)))
    if settings.ensemble_size is not None:
        spread = disagreement(outputs.head_scores)
        metrics["reward/disagreement"] = Mean(spread.sum(), batch.counts["sequence"])
    return {name: mean for name, mean in metrics.items() if mean.count}


def _compute_accuracy(chosen: Tensor, rejected: Tensor) -> Tensor:
    """Return 1 where the chosen response scores higher, 0.5 for a tie and 0 otherwise."""
    return (chosen > rejected) + 0.5 * (chosen == rejected)


def passes(settings: Settings) -> tuple[Pass, ...]:
    if settings.attributes:
        unit = "attribute_ranking"
    elif settings.takes_rankings:
        unit = "ranking"
    else:
        unit = "pair"
    if settings.loss == "bradley_terry":
        terms = [Term("bradley_terry", unit, partial(pairwise_term, settings=settings))]
    elif settings.loss == "binary":
        terms = [Term("binary", "sequence", partial(binary_term, settings=settings))]
    elif settings.loss == "plackett_luce":
        terms = [Term("plackett_luce", unit, partial(listwise_term, settings=settings))]
    else:
        rating_unit = "attribute_rating" if settings.attributes else "sequence"
        terms = [Term("regression", rating_unit, partial(regression_term, settings=settings))]
    if settings.centring:
        terms.append(Term("centring", unit, centring_term, settings.centring))
    return (Pass("reward", tuple(terms), frozenset({"scores"})),)


def source(stage: RunContext[Settings]) -> DatasetSource:
    return reward_source(stage, stage.records, "train")


def evaluation(stage: RunContext[Settings]) -> Callable[[], dict[str, float]]:
    held_out = reward_source(stage, stage.eval_records, "eval")
    return stage.loss_evaluation(
        passes(stage.settings), held_out.in_order, is_regression=stage.settings.loss == "regression"
    )


ALGORITHM = Algorithm(
    name="reward",
    settings=Settings,
    record=lambda settings: settings.record_type,
    roles=lambda _: ("reward",),
    passes=passes,
    source=source,
    evaluation=evaluation,
    console_metrics=("loss", "rewards/accuracies", "eval/rewards/accuracies"),
)

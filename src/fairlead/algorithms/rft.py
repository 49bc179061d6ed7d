"""Rejection fine-tuning, as in trlX's `AccelerateRFTTrainer`, which follows ReST (Gulcehre et al. 2023).

Each round adds new samples to a prompt's earlier ones (the grow step). It then trains with the SFT loss on the
responses that score above a per-prompt percentile, which rises with each epoch (the improve step).
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from functools import partial

import torch
from torch import Tensor

from fairlead.algorithms.raft import collate, passes
from fairlead.algorithms.settings.rft import Settings
from fairlead.algorithms.shared.context import RunContext
from fairlead.algorithms.shared.online.evaluation import evaluation
from fairlead.algorithms.shared.online.reward_shaping import NoKLSettings, ShapedRewards, Shaper
from fairlead.algorithms.shared.online.rollout_source import RolloutSource, RoundTargets
from fairlead.algorithms.shared.online.sampling import build_collector
from fairlead.data.rendering.render import Tree
from fairlead.rollout.collect import Experience
from fairlead.rollout.filters import check_empty_prompts
from fairlead.rollout.store import RolloutStore
from fairlead.rollout.token_data import TokenData
from fairlead.types import Algorithm, Prompt

THRESHOLD_MARGIN = 1e-3
"""Thresholds are clamped to this distance above the lowest threshold and below the highest, as in trlX. For a reward
with few distinct values, this excludes the worst responses and keeps the best.
"""


class Pool:
    """All distinct responses that were sampled so far and not discarded, by prompt.

    Rounds are read from their files, so a resumed run rebuilds the same pool.
    """

    def __init__(self, store: RolloutStore) -> None:
        self._store = store
        self._rounds = 0
        self._scores: dict[tuple[int, ...], dict[tuple[int, ...], float]] = {}

    def of(self, experience: Experience) -> Experience:
        """Return the distinct prompts of a round, with all of their responses up to and including that round."""
        while self._rounds <= experience.number:
            self._add(Experience.from_tensors(self._store.load(self._rounds)[0]))
            self._rounds += 1
        prompts = [ids for ids in dict.fromkeys(tree.prompt for tree in experience.trees) if self._scores.get(ids)]
        scores = torch.tensor([score for ids in prompts for score in self._scores[ids].values()])
        trees = [Tree(ids, tuple(self._scores[ids])) for ids in prompts]
        finished = torch.ones(len(scores), dtype=torch.bool)
        return Experience(trees, TokenData(), scores, finished, number=experience.number)

    def _add(self, experience: Experience) -> None:
        for tree, scores in zip(experience.trees, experience.by_prompt(experience.adjusted_scores), strict=True):
            pooled = self._scores.setdefault(tree.prompt, {})
            for response, score in zip(tree.responses, map(float, scores), strict=True):
                if not math.isnan(score):
                    pooled.setdefault(response, score)


def compute_thresholds(scores: Sequence[Tensor], percentile: float) -> Tensor:
    """Return the minimum score [P] that a response needs, given the scores of all responses to each prompt."""
    quantiles = torch.stack([prompt_scores.quantile(percentile) for prompt_scores in scores])
    return quantiles.clamp(quantiles.min() + THRESHOLD_MARGIN, quantiles.max() - THRESHOLD_MARGIN)


def estimate(experience: Experience, _: ShapedRewards, *, settings: Settings, pool: Pool) -> RoundTargets:
    """Select, for each epoch, the pooled responses to train on."""
    group_sizes = [len(tree.responses) for tree in experience.trees]
    empty_fraction = check_empty_prompts(~experience.scores.isnan(), group_sizes, settings, experience.discarded)
    pooled = pool.of(experience)
    sizes = torch.tensor([len(tree.responses) for tree in pooled.trees])
    scores = pooled.scores.double()
    percentiles = [settings.percentile(epoch) for epoch in range(settings.epochs)]
    epoch_thresholds = [compute_thresholds(pooled.by_prompt(scores), percentile) for percentile in percentiles]
    keep = torch.stack([scores >= threshold.repeat_interleave(sizes) for threshold in epoch_thresholds])
    first, last = (pooled.scores[kept].mean() for kept in (keep[0], keep[-1]))
    metrics = {
        "rft/selected_scores": float(first),
        "rft/selected_scores_last": float(last),
        "rft/selected": float(keep[0].float().mean()),
        "rft/selected_last": float(keep[-1].float().mean()),
        "rft/responses": len(pooled.scores) / len(pooled.trees),
        "rft/prompts_without": empty_fraction,
    }
    return RoundTargets({}, metrics, keep, pooled)


def source(stage: RunContext[Settings]) -> RolloutSource:
    settings = stage.settings
    prompts, collector = build_collector(stage, logprobs=settings.measure_kl)
    estimator = partial(estimate, settings=settings, pool=Pool(collector.store))
    return RolloutSource(
        stage, collector, prompts, Shaper(NoKLSettings()), estimator, collate=collate, may_split_groups=True
    )


ALGORITHM = Algorithm(
    name="rft",
    settings=Settings,
    record=lambda _: Prompt,
    roles=lambda settings: ("policy", "reference") if settings.measure_kl else ("policy",),
    passes=passes,
    source=source,
    evaluation=evaluation,
    console_metrics=("objective/scores", "rft/selected_scores", "eval/score"),
    best="eval/score",
)

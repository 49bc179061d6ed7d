"""DPO on the policy's own responses. A reward picks one pair per prompt, and any DPO loss trains on it.

With one short round per step, this is online DPO (Guo et al. 2024). With long rounds, several epochs per round and
the start of the round as the reference, it is iterative DPO (Xiong et al. 2024; LMFlow).
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from itertools import accumulate

import torch
from torch import Tensor

from fairlead.algorithms.dpo import loss_pass
from fairlead.algorithms.settings.online_dpo import PairStrategy, Settings
from fairlead.algorithms.shared.context import RunContext
from fairlead.algorithms.shared.online.evaluation import evaluation
from fairlead.algorithms.shared.online.reward_shaping import NoKLSettings, ShapedRewards, Shaper
from fairlead.algorithms.shared.online.rollout_source import RolloutSource, RoundTargets
from fairlead.algorithms.shared.online.sampling import build_collector
from fairlead.data.batching.pack import preference_batch
from fairlead.data.rendering.render import Tree
from fairlead.ops.sampling import permutation, stream_key
from fairlead.rollout.collect import Experience
from fairlead.rollout.filters import check_empty_prompts
from fairlead.types import Algorithm, Pass, PreferenceBatch, Prompt, Support


def select_pair(keys: Tensor, way: PairStrategy, key: int) -> tuple[int, int] | None:
    """Return the indices (chosen, rejected) among one prompt's responses.

    ``keys`` [K] are their scores, with NaN for a discarded response. Among equal scores, the earlier response ranks
    higher. ``key`` seeds the random choices. The result is None for a tie, or if fewer than two responses remain.
    """
    remaining = [i for i, value in enumerate(map(float, keys)) if not math.isnan(value)]
    if len(remaining) < 2:
        return None
    ranked = sorted(remaining, key=lambda i: -float(keys[i]))
    if way == "random":
        first, second = sorted(permutation(key, len(ranked))[:2])
    else:
        first = 0
        second = {"max_min": -1, "max_max": 1, "max_random": 1 + permutation(key, len(ranked) - 1)[0]}[way]
    chosen = ranked[first]
    rejected = ranked[second]
    return (chosen, rejected) if keys[chosen] > keys[rejected] else None


def estimate(experience: Experience, shaped: ShapedRewards, *, settings: Settings, seed: int) -> RoundTargets:
    """Pick one pair per prompt, and return the scores and reference log-probabilities that the loss needs."""
    scores = shaped.scores
    group_sizes = [len(tree.responses) for tree in experience.trees]
    empty_fraction = check_empty_prompts(~scores.isnan(), group_sizes, settings, experience.discarded)
    pairs = [
        select_pair(keys, settings.pairs, stream_key(seed, "pairs", experience.number, prompt))
        for prompt, keys in enumerate(experience.by_prompt(scores))
    ]
    offset_pairs = [
        (start, indices) for start, indices in zip(accumulate(group_sizes, initial=0), pairs, strict=False) if indices
    ]
    chosen, rejected = (
        torch.tensor([start + indices[side] for start, indices in offset_pairs], dtype=torch.long) for side in (0, 1)
    )
    keep = torch.zeros(len(scores), dtype=torch.bool)
    keep[chosen] = keep[rejected] = True
    measurements = experience.tokens
    reference = measurements.reference_logprobs if settings.reference == "start" else measurements.behaviour_logprobs
    assert reference is not None
    metrics = {"online_dpo/pairs": len(chosen) / len(pairs), "online_dpo/prompts_without": empty_fraction}
    if settings.reference == "round":
        metrics["rewards/fresh_reference"] = 1.0
    if len(chosen):
        metrics |= {
            "online_dpo/chosen_scores": float(scores[chosen].mean()),
            "online_dpo/rejected_scores": float(scores[rejected].mean()),
        }
    return RoundTargets({"scores": list(scores[:, None]), "reference_logprobs": reference}, metrics, keep)


def collate(
    trees: Sequence[Tree],
    tokens: Mapping[str, Sequence[Tensor]],
    *,
    packed: bool,
    pad_id: int,
    support: Support | None = None,
) -> PreferenceBatch:
    """Batch the pairs. In each pair, the response with the higher score is the chosen one."""
    batch = preference_batch(trees, packed=packed, pad_id=pad_id, reference_logprobs=tokens["reference_logprobs"])
    scores = torch.cat(list(tokens["scores"])).view(-1, 2)
    first = 2 * torch.arange(len(trees))
    better = scores.argmax(1)
    lengths = torch.tensor([[len(response) for response in tree.responses] for tree in trees])
    counts = batch.counts | {"chosen_token": float(lengths.gather(1, better[:, None]).sum())}
    return replace(
        batch,
        chosen=first + better,
        rejected=first + 1 - better,
        margin=scores.amax(1) - scores.amin(1),
        counts=counts,
        support=support,
    )


def passes(settings: Settings) -> tuple[Pass, ...]:
    """Return a pass at the sampling temperature, so that the loss uses the distribution that was sampled from."""
    return (loss_pass(settings, temperature=settings.temperature),)


def source(stage: RunContext[Settings]) -> RolloutSource:
    settings = stage.settings
    prompts, collector = build_collector(stage)
    shaper = Shaper(
        NoKLSettings(missing_eos_penalty=settings.missing_eos_penalty, reward_scaling=settings.reward_scaling)
    )
    estimator = partial(estimate, settings=settings, seed=stage.recipe.seed)
    return RolloutSource(stage, collector, prompts, shaper, estimator, collate=collate)


def roles(settings: Settings) -> tuple[str, ...]:
    return ("policy", "reference") if settings.reference == "start" else ("policy",)


ALGORITHM = Algorithm(
    name="online_dpo",
    settings=Settings,
    record=lambda _: Prompt,
    roles=roles,
    passes=passes,
    source=source,
    evaluation=evaluation,
    console_metrics=("online_dpo/chosen_scores", "rewards/margins", "eval/score"),
    best="eval/score",
)

"""RAFT, or reward-ranked fine-tuning (Dong et al. 2023).

Each round samples K responses per prompt, cleans and filters them, scores them, and fine-tunes on the best ones with
the SFT loss. Rejection-sampling SFT is a single round of RAFT.
"""

from __future__ import annotations

from functools import partial

from fairlead.algorithms.settings.raft import Settings
from fairlead.algorithms.shared.context import RunContext
from fairlead.algorithms.shared.likelihood import nll
from fairlead.algorithms.shared.online.evaluation import evaluation
from fairlead.algorithms.shared.online.reward_shaping import ShapedRewards, Shaper
from fairlead.algorithms.shared.online.rollout_source import RolloutSource, RoundTargets
from fairlead.algorithms.shared.online.sampling import build_collector
from fairlead.data.batching.pack import token_batch
from fairlead.data.rendering.render import Tree
from fairlead.errors import ConfigError
from fairlead.rollout.collect import Experience
from fairlead.rollout.engines.teacher import open_teacher
from fairlead.rollout.select import select
from fairlead.types import Algorithm, Pass, Prompt, Support, Term, TokenBatch


def estimate(experience: Experience, shaped: ShapedRewards, *, settings: Settings) -> RoundTargets:
    """Select the responses to train on. They are ranked by their total shaped reward, score - kl_coef * KL."""
    rewards = shaped.rewards.sum(1)
    scores = experience.scores
    group_sizes = [experience.num_samples] * len(experience.trees)
    keep, empty_fraction = select(rewards, group_sizes, settings, experience.discarded)
    first_scores = scores.view(-1, experience.num_samples)[:, 0]
    return RoundTargets(
        {},
        {
            "raft/selected_scores": float(scores[keep].mean()),
            "raft/first_scores": float(first_scores[~first_scores.isnan()].mean()),
            "raft/selected": float(keep.float().mean()),
            "raft/prompts_without": empty_fraction,
        },
        keep,
    )


def collate(trees: list[Tree], _: object, *, packed: bool, pad_id: int, support: Support | None = None) -> TokenBatch:
    """Batch the selected responses as demonstrations. ``support`` is ignored: the loss uses the whole vocabulary."""
    return token_batch(trees, packed=packed, pad_id=pad_id)


def passes(_: object) -> tuple[Pass, ...]:
    return (Pass("policy", (Term("nll", "token", nll),), frozenset({"logprobs"}), same_weight_per_token=True),)


def _measures_kl(settings: Settings) -> bool:
    return bool(settings.kl_coef or settings.measure_kl)


def source(stage: RunContext[Settings]) -> RolloutSource:
    settings = stage.settings
    teacher = None
    if settings.teacher is not None:
        if stage.toolbox is not None:
            raise ConfigError(
                "raft.teacher cannot use tools, an environment or an agent", hint="use `fairlead train distill`"
            )
        teacher = open_teacher(
            settings.teacher,
            stage.renderer,
            engine=settings.local_engine,
            rows=settings.generation_batch_size,
            device=stage.models.device,
        )
    prompts, collector = build_collector(stage, sampler=teacher, logprobs=_measures_kl(settings))
    return RolloutSource(
        stage,
        collector,
        prompts,
        Shaper(settings),
        partial(estimate, settings=settings),
        collate=collate,
        may_split_groups=True,
    )


ALGORITHM = Algorithm(
    name="raft",
    settings=Settings,
    record=lambda _: Prompt,
    roles=lambda settings: ("policy", "reference") if _measures_kl(settings) else ("policy",),
    passes=passes,
    source=source,
    evaluation=evaluation,
    console_metrics=("raft/first_scores", "raft/selected_scores", "eval/score"),
    best="eval/score",
)

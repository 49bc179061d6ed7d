"""Builds the experience collector and the batch source that the online algorithms share."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from functools import partial

from fairlead.algorithms import REGISTRY
from fairlead.algorithms.settings.online import GroupSettings, OnlineSettings, SamplingSettings
from fairlead.algorithms.shared.context import RunContext
from fairlead.algorithms.shared.online.components import (
    open_eval_rewards,
    open_main_reward,
    open_policy_sampler,
    open_response_filter,
)
from fairlead.algorithms.shared.online.policy_loss import compute_importance_weights, corrects_sampler
from fairlead.algorithms.shared.online.pretrain_mix import MixedSource
from fairlead.algorithms.shared.online.reward_check import report_doubts
from fairlead.algorithms.shared.online.reward_shaping import ShapedRewards, Shaper
from fairlead.algorithms.shared.online.rollout_source import Estimator, RolloutSource, RoundTargets
from fairlead.data.batching.pack import token_batch
from fairlead.data.rendering.render import Tree
from fairlead.models.fast.fast_paths import make_probe_ids
from fairlead.models.fast.frozen_layers import open_frozen_layer_cache
from fairlead.ops.convert import to_list
from fairlead.rollout.collect import Collector, Experience
from fairlead.rollout.engines.native import NativeSampler
from fairlead.rollout.filters import FilterSettings
from fairlead.rollout.rewards.group_judge import rank_in_groups
from fairlead.rollout.store import RolloutStore, choose_chunk_size
from fairlead.rollout.token_data import PerToken
from fairlead.types import Prompt, Sampler


def rollout_source(stage: RunContext[OnlineSettings], estimate: Estimator, *, warm_up: int = 0) -> RolloutSource:
    """Return the batch source of a policy-gradient algorithm whose advantages come from ``estimate``."""
    settings = stage.settings
    prompts, collector = build_collector(stage, whole_kl=settings.kl_estimator == "full")
    mixed = MixedSource(stage, settings.ptx) if settings.ptx is not None else None
    skips = _depends_only_on_surrogate(stage)
    if not collector.own_sampler and collector.screen is None and _needs_no_old_logprobs(stage, len(prompts)):
        collector = replace(collector, measures_policy=False)
        estimate = partial(_estimate_on_policy, estimate)
    return RolloutSource(
        stage, collector, prompts, Shaper(settings), estimate, mixed=mixed, warm_up=warm_up, skips_redundant=skips
    )


def _needs_no_old_logprobs(stage: RunContext[OnlineSettings], num_prompts: int) -> bool:
    """Return whether a round has a single step, before which nothing reads the policy's log-probabilities.

    That step's own pass computes them. A custom algorithm may have another use for them.
    """
    settings = stage.settings
    round_size = num_prompts if settings.rollout_size == "all" else min(settings.rollout_size, num_prompts)
    if stage.recipe.algorithm not in REGISTRY or not isinstance(settings, GroupSettings):
        return False
    has_one_step = settings.epochs == 1 and round_size <= stage.recipe.train.batch_size and not settings.max_refills
    return has_one_step and "reference" not in stage.models.roles and not stage.models.embedding_noise


def _estimate_on_policy(estimate: Estimator, experience: Experience, shaped: ShapedRewards) -> RoundTargets:
    targets = estimate(experience, shaped)
    assert experience.tokens.sampler_logprobs is not None
    return replace(targets, tokens={**targets.tokens, "sampler_logprobs": experience.tokens.sampler_logprobs})


def _depends_only_on_surrogate(stage: RunContext[SamplingSettings]) -> bool:
    """Return whether a response affects a step only through the surrogate loss, and so through its advantages."""
    settings = stage.settings
    if not isinstance(settings, GroupSettings) or stage.models.router_loss_coef or stage.models.embedding_noise:
        return False
    has_other_term = bool(settings.entropy_coef or (settings.use_kl_loss and settings.kl_coef))
    return not has_other_term and settings.target_kl is None  # That limit applies to the KL of all responses.


def build_collector(
    stage: RunContext[SamplingSettings],
    *,
    sampler: Sampler | None = None,
    whole_kl: bool = False,
    logprobs: bool = True,
    seconds: dict[str, float] | None = None,
) -> tuple[Sequence[Prompt], Collector]:
    """Return the training prompts that fit the length limits, and a collector for them.

    ``sampler`` defaults to the policy. See `Collector` for the other arguments.
    """
    settings = stage.settings
    prompts = stage.prompts(stage.records, "train")
    reward = open_main_reward(stage)

    # With several ranks, each would have to cache the whole round, because it trains on any of its responses.
    if logprobs and stage.ranks.size == 1 and (len(stage.models.roles) > 1 or settings.epochs > 1):
        first, second, third, fourth = to_list(make_probe_ids(stage.models.causal, 4))
        probe = token_batch([Tree((first, second), ((third,), (fourth,)))], packed=True, pad_id=0)
        stage.models.frozen_layers = open_frozen_layer_cache(stage.models, probe)

    report_doubts(stage, prompts)
    engine = sampler or open_policy_sampler(stage)

    collector = Collector(
        sampler=engine,
        reward=rank_in_groups(reward, settings.num_samples),
        models=stage.models,
        renderer=stage.renderer,
        screen=open_response_filter(stage),
        eval_rewards=open_eval_rewards(stage) if settings.eval_rewards_each_round else {},
        store=RolloutStore(stage.folder / "rounds", stage.ranks),
        sampling=settings.sampling,
        num_samples=settings.num_samples,
        seed=stage.recipe.seed,
        rows=choose_chunk_size(settings, settings.num_samples),
        budget=lambda: stage.budget.tokens,
        ranks=stage.ranks,
        progress=stage.progress,
        # The batches of episodes depend on how long their tools take, and so does the rounding of the sampler.
        own_sampler=isinstance(engine, NativeSampler) and sampler is None and stage.models.full_precision,
        discard_unscored=isinstance(settings, FilterSettings),
        adjust_scores=stage.score_hook.connect(reward, prompts, sampler),
        whole_kl=whole_kl,
        logprobs=logprobs,
        seconds={} if seconds is None else seconds,
    )
    return prompts, collector


def loss_inputs(experience: Experience, settings: OnlineSettings) -> dict[str, PerToken]:
    """Return the fields of `RolloutBatch` that every policy loss reads in addition to the advantages."""
    tokens = experience.tokens
    assert tokens.behaviour_logprobs is not None
    inputs = {"behaviour_logprobs": tokens.behaviour_logprobs}
    if settings.use_kl_loss and settings.kl_coef:
        assert tokens.reference_logprobs is not None
        inputs["reference_logprobs"] = tokens.reference_logprobs
    if corrects_sampler(settings):
        assert tokens.sampler_logprobs is not None
        pairs = zip(tokens.behaviour_logprobs, tokens.sampler_logprobs, strict=True)
        inputs["weights"] = [compute_importance_weights(trainer, sampler, settings) for trainer, sampler in pairs]
    return inputs

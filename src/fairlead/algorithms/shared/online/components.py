"""Opens the sampler, the response filter and the rewards of an online run. Training and evaluation both use them."""

from __future__ import annotations

from fairlead.algorithms.settings.online import SamplingSettings
from fairlead.algorithms.shared.context import RunContext
from fairlead.algorithms.shared.episodes import add_episodes
from fairlead.algorithms.shared.online.reward_check import add_reward_check
from fairlead.algorithms.shared.servers import open_servers
from fairlead.data.storage.lazy import concatenate
from fairlead.errors import ConfigError
from fairlead.rollout import reply_cache
from fairlead.rollout.engines import open_sampler
from fairlead.rollout.filters import FilterSettings, ResponseFilter, open_filter
from fairlead.rollout.rewards import open_reward, sources
from fairlead.rollout.rewards.environment import list_own_rewards
from fairlead.rollout.rewards.load import check_prompts
from fairlead.rollout.rewards.settings import RewardLike
from fairlead.rollout.settings import GenerationSettings
from fairlead.types import Reward, Sampler


def open_policy_sampler(stage: RunContext[GenerationSettings]) -> Sampler:
    """Return a sampler of the policy that uses the run's servers, or else the configured engine."""
    settings = stage.settings
    if stage.recipe.train.vllm_servers:  # Training must know that the sampler's log-probabilities are not its own.
        name = stage.recipe.algorithm
        raise ConfigError(
            "train.vllm_servers is for offline algorithms", hint=f"set {name}.engine=vllm and {name}.vllm_servers"
        )
    engine = open_servers(stage) or open_sampler(
        settings.local_engine,
        stage.models,
        stage.renderer,
        rows=settings.generation_batch_size,
        progress=stage.progress,
        vllm_memory_share=settings.vllm_memory_share,
    )
    return add_episodes(stage, engine)


def open_response_filter(stage: RunContext[SamplingSettings]) -> ResponseFilter | None:
    """Return the filter that cleans and discards responses, or None if the algorithm has no filter."""
    settings = stage.settings
    if not isinstance(settings, FilterSettings):
        return None
    return open_filter(stage.renderer, settings.clean, settings.discard)


def open_main_reward(stage: RunContext[SamplingSettings]) -> Reward:
    """Return the reward that is optimised. It is opened once per run, and a new run probes it for weaknesses."""
    return stage.once(_load_main_reward)


def open_eval_rewards(stage: RunContext[SamplingSettings]) -> dict[str, Reward]:
    """Return the rewards that are logged but not optimised, by name. They are opened once per run."""
    return stage.once(_load_eval_rewards)


def _load_main_reward(stage: RunContext[SamplingSettings]) -> Reward:
    source = stage.objects.get("reward", stage.settings.reward)
    if own_rewards := list_own_rewards(stage.toolbox, has_others=source is not None):
        source = [*sources(source), *own_rewards]
    if source is None:
        setting = f"{stage.recipe.algorithm}.reward"
        raise ConfigError(
            f"no reward to optimise: {setting} is not set", hint=f"set {setting} to a reward run or to module:function"
        )

    reward = _load_reward(stage, source)
    with stage.progress("checking the columns that the reward reads"):
        check_prompts(reward, concatenate(stage.records, stage.eval_records))
    return add_reward_check(reward, source, stage)


def _load_eval_rewards(stage: RunContext[SamplingSettings]) -> dict[str, Reward]:
    rewards = {name: _load_reward(stage, source) for name, source in stage.settings.eval_rewards.items()}

    training_prompts = stage.records if stage.settings.eval_rewards_each_round else ()
    for reward in rewards.values():
        check_prompts(reward, concatenate(training_prompts, stage.eval_records))
    return rewards


def _load_reward(stage: RunContext[SamplingSettings], source: RewardLike) -> Reward:
    models = stage.models
    return open_reward(
        source,
        stage.renderer,
        device=models.device,
        models=models,
        get_state=stage.get_trainer_state,
        judge_cache=stage.folder / reply_cache.FILE_NAME,
    )

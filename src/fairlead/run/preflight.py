"""Reports, before a run does any work, which packages it lacks and what its judge will cost. Imports no torch."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING

from fairlead.config import Recipe
from fairlead.results.tracking.sinks import require_tracker
from fairlead.utils.extras import require_extra

if TYPE_CHECKING:
    from fairlead.algorithms.shared.context import RunContext
    from fairlead.types import Source


def require_packages(recipe: Recipe) -> None:
    """Raise ConfigError if a setting of the recipe needs a package that is not installed."""
    if recipe.model.quantize is not None or recipe.optim.name.endswith("8bit"):
        require_extra("quant", "model.quantize" if recipe.model.quantize else f"optim.name={recipe.optim.name}")
    if recipe.common.local_engine == "vllm":
        require_extra("vllm", "engine=vllm")
    for name in recipe.tracking.report_to:
        require_tracker(name)


def estimate_judge_cost(stage: RunContext, source: Source) -> list[str]:
    """Return one line for each judge among the rewards, with the requests and tokens that the run will send to it."""
    from fairlead.algorithms.settings.online import SamplingSettings
    from fairlead.algorithms.shared.measurement.sampling import BATCH_SIZE
    from fairlead.algorithms.shared.preferred import NUM_SCORED, list_preferred
    from fairlead.rollout.rewards.judge import describe_cost
    from fairlead.rollout.rewards.settings import JudgeSource, sources

    settings = stage.settings
    rewards = sources(stage.objects.get("reward", stage.recipe.common.reward))
    judges = [reward for reward in rewards if isinstance(reward, JudgeSource)]
    if not judges or not isinstance(settings, SamplingSettings):
        return []

    num_evaluations = 1 + math.ceil(source.num_steps / (stage.recipe.train.eval_every or source.num_steps))
    num_prompts = len(settings.eval_prompts) or min(len(stage.eval_records), settings.num_eval_prompts)
    num_responses = stage.position.outline.num_responses + num_evaluations * num_prompts * settings.eval_samples
    if stage.recipe.train.safeguards:
        num_responses += BATCH_SIZE + min(NUM_SCORED, len(list_preferred(stage)))

    lengths = [len(ids) for ids in stage.renderer.prompt_ids(stage.records[:64])]
    mean_length = sum(lengths) // len(lengths) + settings.max_new_tokens
    return [describe_cost(judge, num_responses, mean_length) for judge in judges]

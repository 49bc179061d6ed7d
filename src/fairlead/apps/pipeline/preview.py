"""Plans the training stages of a pipeline before any of them has run."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from fairlead.apps.pipeline.spec import Pipeline, PipelineStage
from fairlead.apps.pipeline.task import prefix_errors
from fairlead.config import Recipe
from fairlead.config.resolve import flatten
from fairlead.rollout.rewards import model_paths
from fairlead.run.memory.sizes import total
from fairlead.run.preview.planner import Planner, StagePlan
from fairlead.run.settings.resolve import ADAPTER_SHAPE_SETTINGS, resolve


def plan_stages(pipeline: Pipeline, planner: Planner) -> list[StagePlan]:
    """A model that an earlier stage will train is planned as the one that that stage starts from."""
    plans: list[StagePlan] = []
    origins: dict[str, StagePlan] = {}
    """The plan of the stage that trains the model in each folder."""
    merged: set[str] = set()
    num_compared = sum(stage.keep_if_better for stage in pipeline.stages)

    for stage in pipeline.stages:
        if stage.verb == "merge" and stage.subject in origins:
            origins[str(stage.result)] = origins[stage.subject]
            merged.add(str(stage.result))
        if stage.verb != "train":
            continue

        settings = dict(stage.settings)
        if (start := origins.get(str(settings.get("model.path")))) is not None:
            is_merged = settings["model.path"] in merged
            settings = _describe_start(start, is_merged=is_merged) | _remove(settings, "model.path")
        has_data = not _is_unwritten(stage, settings.get("data.path"))
        if not has_data:
            settings = _remove(settings, "data.eval_path")

        with prefix_errors(stage):
            plan = replace(planner, reads_data=planner.reads_data and has_data).plan(
                stage.subject,
                settings,
                untrained_reward_bytes=_count_reward_bytes(resolve(stage.subject, settings).recipe, origins, merged),
                num_compared=num_compared,
            )
        plans.append(replace(plan, name=stage.name, is_optional=stage.condition is not None))
        origins[str(stage.result)] = plans[-1]
    return plans


def _remove(settings: Mapping[str, Any], key: str) -> dict[str, Any]:
    return {name: value for name, value in settings.items() if name != key}


def _describe_start(start: StagePlan, *, is_merged: bool) -> dict[str, Any]:
    """Return the settings that a stage takes over from the run that it continues."""
    model = start.recipe.model.model_dump(mode="json", exclude_none=True)
    inherited = {name: model[name] for name in ("path", "scratch", "tokenizer", "quantize") if name in model}
    if "adapter" in model and not is_merged:
        inherited["adapter"] = {
            name: value for name, value in model["adapter"].items() if name in ADAPTER_SHAPE_SETTINGS
        }
    return flatten({"model": inherited})


def _is_unwritten(stage: PipelineStage, path: str | Sequence[str] | None) -> bool:
    """Return whether data are the result of an earlier stage that has yet to run."""
    paths = [path] if isinstance(path, str) else path or ()
    return any(Path(each).is_relative_to(stage.home) and not os.path.exists(each) for each in paths)


def _count_reward_bytes(recipe: Recipe, origins: Mapping[str, StagePlan], merged: set[str]) -> int | None:
    """Return the memory that the reward models of earlier stages add to a stage, or None if it has no such reward."""
    paths = [path for path in model_paths(recipe.common.reward) if path in origins]
    if not paths:
        return None

    num_bytes = 0
    for path in paths:
        reward, parts = origins[path].recipe.model, origins[path].memory.parts
        has_adapters = reward.adapter is not None and recipe.model.adapter is not None and path not in merged
        shares_base = has_adapters and reward.path == recipe.model.path
        num_bytes += total(parts[1:] if shares_base else parts)["weights"]
    return num_bytes

"""Gives a run's samplers its tools and its environment, if it has any."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from fairlead.algorithms.shared.context import RunContext
from fairlead.config import Recipe
from fairlead.rollout.episodes.sampler import EpisodeSampler
from fairlead.rollout.episodes.toolbox import Toolbox
from fairlead.rollout.settings import EpisodeSettings
from fairlead.types import Sampler


def create_toolbox(recipe: Recipe, objects: Mapping[str, Any]) -> Toolbox | None:
    """Return the tools and environments of a recipe, or those of the Python ``objects`` that replace its settings."""
    if not isinstance(settings := recipe.settings, EpisodeSettings):
        return None
    tools, factory = (objects.get(name, getattr(settings, name)) for name in ("tools", "environment_factory"))
    return Toolbox(tools, factory, settings.tool_timeout) if tools or factory else None


def add_episodes(stage: RunContext, sampler: Sampler) -> Sampler:
    """Return a sampler of episodes if the run has tools or an environment, and otherwise ``sampler``."""
    return sampler if stage.toolbox is None else EpisodeSampler(sampler, stage.toolbox, stage.recipe.settings.max_turns)

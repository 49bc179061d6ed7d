"""Gives a run's samplers its tools, its environment or its agent, if it has any."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from fairlead.algorithms.shared.context import RunContext
from fairlead.config import Recipe
from fairlead.rollout.agents.agent import Agent
from fairlead.rollout.episodes.sampler import EpisodeSampler
from fairlead.rollout.episodes.toolbox import Toolbox
from fairlead.rollout.settings import EpisodeSettings
from fairlead.types import Sampler


def create_toolbox(recipe: Recipe, objects: Mapping[str, Any]) -> Toolbox | None:
    """Return the tools, environments or agent of a recipe. Python ``objects`` replace its settings."""
    if not isinstance(settings := recipe.settings, EpisodeSettings):
        return None
    tools, factory = (objects.get(name, getattr(settings, name)) for name in ("tools", "environment_factory"))
    agent = None
    if function := objects.get("agent", settings.agent):
        agent = Agent(
            function, timeout=settings.agent_timeout, concurrency=settings.agent_concurrency, host=settings.agent_host
        )
    return Toolbox(tools, factory, settings.tool_timeout, agent) if tools or factory or agent else None


def add_episodes(stage: RunContext, sampler: Sampler) -> Sampler:
    """Return a sampler of episodes if the run has a toolbox, and otherwise ``sampler``."""
    if stage.toolbox is None:
        return sampler
    max_turns = stage.recipe.settings.max_turns
    return EpisodeSampler(sampler, stage.toolbox, max_turns, ranks=stage.ranks, limits=stage.renderer)

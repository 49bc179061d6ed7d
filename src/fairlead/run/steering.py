"""Decides whether a run's learning rate is steered, and adapts the automatic settings to its response length."""

from __future__ import annotations

from collections.abc import Collection

from fairlead.algorithms.settings.tuning import KL_BUDGET
from fairlead.algorithms.shared.context import RunContext
from fairlead.algorithms.shared.online.rollout_source import RolloutSource
from fairlead.config.automatic import chosen_values, replace_chosen
from fairlead.errors import ConfigError
from fairlead.run.defaults import scale_for_length
from fairlead.run.monitoring.steering import SteeredSource
from fairlead.types import Source, Text


def add_steering(source: Source, stage: RunContext, fresh: Collection[str] = ()) -> Source:
    """Steer an automatic learning rate by KL: always in online runs, and in offline runs that have a budget.

    ``fresh`` are the automatic settings that were chosen just now. Those of a stored run already suit its responses.
    """
    automatic = chosen_values(stage.recipe)
    budget = stage.recipe.optim.kl_budget
    if "optim.learning_rate" not in automatic or (budget is None and not isinstance(source, RolloutSource)):
        return source
    if "policy" not in stage.models.roles or isinstance(stage.records[0], Text):
        raise ConfigError(
            f"optim.kl_budget={budget} limits how much a model's responses to prompts change, which does not apply to "
            f"{stage.recipe.algorithm}",
            hint="remove optim.kl_budget",
        )
    is_strict = budget is not None and "optim.kl_budget" not in automatic
    steered = SteeredSource(source, stage, budget or KL_BUDGET, is_strict=is_strict)
    if {"optim.learning_rate", "optim.kl_budget"} & {*fresh}:
        length = steered.measure_length()
        values = {key: value for key, value in scale_for_length(stage.recipe, length).items() if key in fresh}
        if changes := [f"{key}={value}" for key, value in values.items() if value != automatic[key]]:
            stage.recipe = replace_chosen(stage.recipe, values)
            steered.budget = values.get("optim.kl_budget", steered.budget)
            stage.notes.append(f"automatic settings for responses of {length:.0f} tokens: {' '.join(changes)}")
    stage.notes.append(
        f"the learning rate adapts to move the model by up to {steered.budget:g} nats per response (optim.kl_budget)"
    )
    return steered

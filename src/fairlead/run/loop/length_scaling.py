"""Adapts the automatic learning rate and KL budget of a run to the length of its responses."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import replace
from statistics import fmean

from fairlead.algorithms.settings.tuning import get_tuning
from fairlead.algorithms.shared.context import RunContext
from fairlead.algorithms.shared.online.rollout_source import RolloutSource
from fairlead.algorithms.shared.preferred import render_examples
from fairlead.config.automatic import chosen_values, replace_chosen
from fairlead.errors import ConfigError
from fairlead.run.monitoring.probe import Probe, sample_offline_probe, sample_online_probe
from fairlead.run.settings.defaults import scale_for_length
from fairlead.types import Source
from fairlead.utils.messages import RoutineText


def _is_steerable(source: Source, stage: RunContext) -> bool:
    """Return whether the learning rate is automatic, in a run that is online or has a KL budget."""
    budget = stage.recipe.optim.kl_budget
    if "optim.learning_rate" not in chosen_values(stage.recipe):
        return False
    if budget is None and not isinstance(source, RolloutSource):
        return False
    if not stage.trains_responses:
        raise ConfigError(
            f"optim.kl_budget={budget} limits how much a model's responses to prompts change, which does not apply to "
            f"{stage.recipe.algorithm}",
            hint="remove optim.kl_budget",
        )
    return True


def adapt_to_response_length(
    source: Source, stage: RunContext, new_keys: Collection[str]
) -> tuple[RunContext, Probe | None]:
    """Return the context with a rate and a budget that suit its responses, and the probe that measured their length.

    ``new_keys`` are the automatic settings that were chosen just now. Those of a stored run are adapted already.
    """
    is_steerable = _is_steerable(source, stage)
    if {"optim.learning_rate", "optim.kl_budget"}.isdisjoint(new_keys):
        return stage, None

    if is_steerable:
        with stage.phases.measure("steering"):
            if isinstance(source, RolloutSource):
                probe = sample_online_probe(stage, source.sampling)
            else:
                probe = sample_offline_probe(stage)
        return _scale_settings(stage, probe.mean_length, new_keys), probe

    if "optim.learning_rate" in new_keys and get_tuning(stage.recipe.settings).is_contrastive:
        lengths = [len(tree.responses[0]) for _, tree in render_examples(stage)]
        return _scale_settings(stage, fmean(lengths or [0]), new_keys), None
    return stage, None


def _scale_settings(stage: RunContext, length: float, new_keys: Collection[str]) -> RunContext:
    previous = chosen_values(stage.recipe)
    scaled = scale_for_length(stage.recipe, length)
    changes = {key: value for key, value in scaled.items() if key in new_keys and value != previous[key]}
    if not changes:
        return stage

    settings = " ".join(f"{key}={value}" for key, value in changes.items())
    stage.notes.append(RoutineText(f"automatic settings for responses of {length:.0f} tokens: {settings}"))
    return replace(stage, recipe=replace_chosen(stage.recipe, changes))

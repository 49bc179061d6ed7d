"""Raises the length limit of a generic recipe before the first step, if most responses would be cut off."""

from __future__ import annotations

from dataclasses import replace
from statistics import fmean

from fairlead.algorithms.shared.context import RunContext
from fairlead.config.automatic import replace_chosen
from fairlead.config.resolve import ResolvedRecipe
from fairlead.diagnostics.remedies import MIN_FINISHED_SHARE
from fairlead.models.architecture import get_max_positions
from fairlead.monitoring.baseline import open_baseline
from fairlead.rollout.settings import GenerationSettings
from fairlead.run.rendering import build_renderer

MAX_NEW_TOKENS = 8192


def raise_length_limit(stage: RunContext, resolved: ResolvedRecipe) -> RunContext:
    """Return the stage with a limit at which most of the starting model's responses end, or else as it is.

    The limit doubles for as long as that helps and fits in memory. Prompts keep the room that they had.
    """
    key = f"{resolved.section}.max_new_tokens"
    is_automatic = stage.recipe.auto and not (resolved.is_chosen(key) or resolved.is_chosen("data.max_length"))
    if not is_automatic or not isinstance(stage.settings, GenerationSettings) or stage.fits_in_memory is None:
        return stage
    first_share, is_reasoning = _measure_endings(stage)
    share = first_share
    longer = stage
    while share < MIN_FINISHED_SHARE:
        limit = longer.recipe.common.max_new_tokens or 0
        length = longer.recipe.data.max_length + limit
        if 2 * limit > MAX_NEW_TOKENS or length > (get_max_positions(stage.models.causal.config) or length):
            return stage
        recipe = replace_chosen(stage.recipe, {key: 2 * limit, "data.max_length": length})
        renderer = build_renderer(recipe, stage.renderer.tokenizer, stage.renderer.template)
        if not all(stage.ranks.gather(stage.fits_in_memory(recipe, renderer))):
            return stage
        longer = replace(stage, recipe=recipe, renderer=renderer, opened={})
        previous_share = share
        share, is_reasoning = _measure_endings(longer)
        if share <= previous_share and not is_reasoning and limit > stage.settings.max_new_tokens:
            return stage  # A base model may never end.
    if longer is not stage:
        longer.notes.append(
            f"{1 - first_share:.0%} of the starting model's responses were cut off at {stage.settings.max_new_tokens} "
            f"tokens, so the run uses {key}={longer.recipe.common.max_new_tokens} "
            f"data.max_length={longer.recipe.data.max_length}"
        )
    return longer


def _measure_endings(stage: RunContext) -> tuple[float, bool]:
    """Return the share of the starting model's responses that end, and whether any is cut off in its reasoning."""
    baseline = open_baseline(stage)
    with stage.phases.measure("steering"):
        responses = baseline.parse(baseline.rollouts)
    return fmean(each.finished for each in responses), not all(each.tokens for each in responses)

"""Gives a stage the split of the stages that it builds on, even if a default has changed since those were trained.

Otherwise it could hold out prompts that they have trained on.
"""

from __future__ import annotations

from dataclasses import replace

from fairlead.apps.pipeline.spec import PipelineStage
from fairlead.config.automatic import fill_pending, is_pending
from fairlead.config.resolve import ResolvedRecipe
from fairlead.results.tracking import RunDirectory

_FRACTION = "data.eval_fraction"
_SAME_ROWS = ("path", "read_as", "limit", "eval_path")
"""If these settings of `data` and the seed are equal, then the same fraction holds out the same prompts."""


def follow_earlier_split(resolved: ResolvedRecipe, stage: PipelineStage) -> ResolvedRecipe:
    """Return the recipe with the `data.eval_fraction` of an earlier stage on the same rows, unless it has its own."""
    recipe = resolved.recipe
    if recipe.data.read_as is None or resolved.is_chosen(_FRACTION) or recipe.common.eval_prompts:
        return resolved
    if (fraction := _find_earlier_fraction(resolved, stage)) is None:
        return resolved

    if is_pending(recipe, _FRACTION):
        return replace(resolved, recipe=fill_pending(recipe, {_FRACTION: fraction}))
    data = recipe.data.model_copy(update={"eval_fraction": fraction})
    return replace(resolved, recipe=recipe.model_copy(update={"data": data}))


def _find_earlier_fraction(resolved: ResolvedRecipe, stage: PipelineStage) -> float | None:
    own = resolved.as_dict()
    for run in (RunDirectory(stage.home / name) for name in stage.upstream):
        if not run.recipe.is_file():
            continue
        earlier = run.read_recipe()
        has_same_rows = all(earlier["data"].get(name) == own["data"][name] for name in _SAME_ROWS)
        if has_same_rows and earlier["seed"] == own["seed"] and earlier["data"]["eval_fraction"]:
            return earlier["data"]["eval_fraction"]
    return None

"""Gives a stage the split of the stages that it builds on, even if its seed differs or a default has changed since.

Otherwise it could hold out prompts that they have trained on.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from typing import Any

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
    earlier = next((stored for _, stored in _iter_earlier_runs(resolved, stage)), None)
    if earlier is None or resolved.is_chosen(_FRACTION):
        return resolved

    fraction = earlier["data"]["eval_fraction"]
    if is_pending(recipe, _FRACTION):
        return replace(resolved, recipe=fill_pending(recipe, {_FRACTION: fraction}))
    data = recipe.data.model_copy(update={"eval_fraction": fraction})
    return replace(resolved, recipe=recipe.model_copy(update={"data": data}))


def find_earlier_heldout(resolved: ResolvedRecipe, stage: PipelineStage) -> list[str] | None:
    """Return the hashes of the prompts that an earlier stage has held out, if the stage's own seed would not."""
    recipe = resolved.recipe
    for run, stored in _iter_earlier_runs(resolved, stage):
        if stored["data"]["eval_fraction"] == recipe.data.eval_fraction and stored["seed"] != recipe.seed:
            return run.read_manifest().get("heldout_prompts")
    return None


def _iter_earlier_runs(resolved: ResolvedRecipe, stage: PipelineStage) -> Iterator[tuple[RunDirectory, dict[str, Any]]]:
    """Yield the runs that the stage refers to and that have split the same rows, each with its recipe."""
    if resolved.recipe.data.read_as is None or resolved.recipe.common.eval_prompts:
        return

    own = resolved.as_dict()["data"]
    for run in (RunDirectory(stage.home / name) for name in stage.upstream):
        if not run.recipe.is_file():
            continue
        stored = run.read_recipe()
        if stored["data"]["eval_fraction"] and all(stored["data"].get(name) == own[name] for name in _SAME_ROWS):
            yield run, stored

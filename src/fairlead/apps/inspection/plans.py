"""Plans the memory of a recipe or of training a model, for `fairlead inspect`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from fairlead.algorithms import find
from fairlead.apps.inspection.records import inspect_records
from fairlead.config import Recipe
from fairlead.config.files import list_builtin_files
from fairlead.config.length_limits import is_length_automatic
from fairlead.config.resolve import ResolvedRecipe
from fairlead.data.stats.show import Inspection
from fairlead.errors import ConfigError
from fairlead.rollout.rewards import model_paths
from fairlead.run.loading.roles import build_models
from fairlead.run.memory.fit import with_trials
from fairlead.run.memory.meta import find_bundled_config
from fairlead.run.memory.plan import Plan, plan_run
from fairlead.run.settings.inherit import fetch_config
from fairlead.run.settings.resolve import resolve


def inspect_recipe(
    target: str,
    settings: Sequence[str],
    record: type[Any] | None,
    rows: int,
    with_model: bool,
    with_data: bool,
    gpu: int | None = None,
    num_gpus: int = 1,
) -> tuple[Plan | None, Inspection | None, tuple[str, ...]]:
    """Return a recipe's memory plan, its data statistics, and warnings about its settings.

    The plan is None if there is no model, and the statistics are None if there is no data.
    """
    if not Path(target).exists() and target in list_builtin_files("pipeline"):
        raise ConfigError(
            f"{target} is a pipeline, which cannot be inspected as a whole",
            hint="inspect the recipe or the data of one of its stages",
        )
    resolved = resolve(target, settings)
    if with_model and find_bundled_config(resolved.recipe.model.path) is None:
        fetch_config(resolved.recipe.model.path)  # The plan's settings follow from it.
    recipe = resolved.recipe
    algorithm = find(recipe.algorithm)
    has_model = (recipe.model.path or recipe.model.scratch) is not None
    if not has_model and not with_data:
        raise ConfigError("there is no model to inspect", hint="set model.path=DIR, or model.scratch for a new model")
    with_model = with_model and has_model
    data = None
    renderer = None
    if with_data and (recipe.data.path is not None or not with_model):
        kind = record or algorithm.record(recipe.settings)
        data, renderer = inspect_records(target, recipe, kind, rows, derives_length=is_length_automatic(resolved))
    if not with_model:
        return None, data, resolved.warnings
    overrides, notes = _handle_missing_stages(resolved)
    if renderer is not None and renderer.max_length > recipe.data.max_length:
        overrides.append(f"data.max_length={renderer.max_length}")
        notes.append(f"a run raises data.max_length to {renderer.max_length} for these records, if memory allows")
    plan = _plan(
        target,
        [*settings, *overrides],
        tokenizer=None if renderer is None else renderer.tokenizer,
        gpu=gpu,
        num_ranks=num_gpus,
    )
    return plan, data, (*resolved.warnings, *notes)


def inspect_model(path: str, settings: Sequence[str], gpu: int | None = None, num_gpus: int = 1) -> Plan:
    """Return the memory plan for training a model. The algorithm is SFT unless ``settings`` choose another."""
    return _plan({"algorithm": "sft", "model": {"path": path}}, settings, gpu=gpu, num_ranks=num_gpus)


def _plan(source: str | Mapping[str, Any], settings: Sequence[str], **options: Any) -> Plan:
    def plan_with(extra_settings: Sequence[str] = ()) -> tuple[Recipe, Plan]:
        recipe = resolve(source, [*settings, *extra_settings]).recipe
        return recipe, plan_run(recipe, find(recipe.algorithm), build_models, **options)

    recipe, plan = plan_with()
    return with_trials(plan, recipe, plan_with)


def _handle_missing_stages(resolved: ResolvedRecipe) -> tuple[list[str], list[str]]:
    """Return overrides and notes for models that a built-in recipe expects from stages that have not run yet.

    A missing reward model is removed from the plan, and a missing policy is planned from a bundled configuration.
    """
    recipe = resolved.recipe
    key = f"{resolved.section}.reward"
    settings = list[str]()
    notes = list[str]()
    if (shape := find_bundled_config(recipe.model.path)) not in (None, recipe.model.path):
        notes.append(f"model.path={recipe.model.path} is planned from the bundled configuration {shape}")
    rewards = model_paths(find(recipe.algorithm).inputs(recipe.settings).rewards.get("reward"))
    missing = [path for path in rewards if not Path(path).exists() and find_bundled_config(path) is None]
    if missing and not resolved.is_chosen(key):
        settings.append(f"{key}=null")
        notes.append(f"{key}={missing[0]} does not exist yet, so the plan does not include it")
    return settings, notes

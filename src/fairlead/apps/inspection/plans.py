"""Plans a recipe, a pipeline or the training of a model, for `fairlead inspect`."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from fairlead.algorithms import find
from fairlead.apps.inspection.records import inspect_records
from fairlead.apps.pipeline.preview import plan_stages
from fairlead.apps.pipeline.spec import read_pipeline
from fairlead.config.files import parse_override
from fairlead.config.length_limits import is_length_automatic
from fairlead.data.stats.show import Inspection
from fairlead.errors import ConfigError
from fairlead.run.preview.gpus import Hardware
from fairlead.run.preview.planner import Planner, StagePlan
from fairlead.run.settings.resolve import resolve


def inspect_recipe(
    target: str,
    settings: Sequence[str],
    record: type[Any] | None,
    rows: int,
    with_model: bool,
    with_data: bool,
    hardware: Hardware,
) -> tuple[list[StagePlan], Inspection | None, tuple[str, ...]]:
    """Return a recipe's plan if it has a model, its statistics if it has data, and warnings about its settings."""
    resolved = resolve(target, settings)
    recipe = resolved.recipe
    is_summarised = with_data and hardware.gpu_bytes is None
    has_model = (recipe.model.path or recipe.model.scratch) is not None
    if not has_model and not is_summarised:
        raise ConfigError("there is no model to inspect", hint="set model.path=DIR, or model.scratch for a new model")

    stages: list[StagePlan] = []
    if with_model and has_model:
        stages.append(Planner(hardware, reads_data=with_data).plan(target, dict(map(parse_override, settings))))

    data = None
    if is_summarised and (recipe.data.path is not None or not stages):
        kind = record or find(recipe.algorithm).record(recipe.settings)
        data = inspect_records(target, recipe, kind, rows, derives_length=is_length_automatic(resolved))
    return stages, data, resolved.warnings


def inspect_pipeline(target: str, settings: Sequence[str], hardware: Hardware, *, with_data: bool) -> list[StagePlan]:
    stages = plan_stages(read_pipeline(target, settings), Planner(hardware, reads_data=with_data))
    if not stages:
        raise ConfigError(f"{target} has no stage that trains", hint="`fairlead pipeline --dry-run` lists its stages")
    return stages


def inspect_model(path: str, settings: Sequence[str], hardware: Hardware) -> StagePlan:
    """Return the plan for training a model. The algorithm is SFT unless ``settings`` choose another."""
    values = dict(map(parse_override, settings))
    planner = Planner(hardware, reads_data="data.path" in values)
    return planner.plan({"algorithm": "sft", "model": {"path": path}}, values)

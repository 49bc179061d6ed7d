"""Implements `fairlead inspect`, which plans a run and summarises its data.

No weights are loaded, and inspecting data without a tokenizer does not import torch.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

from fairlead.apps.inspection.records import detect_record_kind, inspect_records
from fairlead.config import Section
from fairlead.config.files import list_builtin_files, read_mapping
from fairlead.config.resolve import load_recipe
from fairlead.data.stats.measure import KINDS
from fairlead.data.stats.show import Inspection
from fairlead.errors import ConfigError, ModelError
from fairlead.run.preview.gpus import Hardware, read_hardware

if TYPE_CHECKING:
    from fairlead.run.memory.plan import Plan
    from fairlead.run.preview.planner import StagePlan


@dataclass(frozen=True, slots=True)
class Inspected:
    """The result of `inspect`: a plan for a model or a pipeline, statistics for data, and both for a recipe."""

    target: str
    hardware: Hardware
    stages: Sequence[StagePlan] = ()
    data: Inspection | None = None
    warnings: tuple[str, ...] = ()
    """Warnings about the settings."""

    @property
    def plan(self) -> Plan | None:
        """The memory of the first stage."""
        return self.stages[0].memory if self.stages else None

    def as_dict(self) -> dict[str, Any]:
        data = {"target": self.target} if self.data is None else self.data.as_dict()
        if self.plan is None:
            return {**data, "model": None}

        from fairlead.run.preview.table import describe_stage

        return {**data, "model": self.plan.as_dict(), "costs": list(map(describe_stage, self.stages))}


def inspect(
    target: str,
    settings: Sequence[str] = (),
    *,
    kind: str | None = None,
    rows: int = 3,
    with_model: bool = True,
    with_data: bool = True,
    gpu: str | None = None,
    memory: str | None = None,
    gpus: int = 1,
) -> Inspected:
    """Inspect a recipe, a model or a data set without training.

    ``target`` is one of the following:

    - A recipe (a file or a built-in name). It is planned and its data is summarised. ``settings`` override the recipe.
    - A pipeline, such as a saved plan of `align`. Its training stages are planned.
    - A model (a folder, a run, a config.json, a Hub ID or a bundled configuration). The memory for training it is
      planned. ``settings`` are recipe settings, and `algorithm` defaults to sft.
    - Data (a file, a folder or a Hub ID). It is summarised, and ``rows`` example records are shown. ``settings``
      control how it is read, and `model.path` or `tokenizer` adds token lengths and loss masks.

    ``kind`` is the record type, one of KINDS. It defaults to the type that the recipe needs, or to the most
    informative type that the data provides. With a card in ``gpu`` or a size such as "24GB" in ``memory``, the run is
    planned for that GPU and the data is not summarised. The plan is that of one of ``gpus`` processes. Raises the same
    ConfigError, DataError and ModelError as training.
    """
    settings = [f"model.{text}" if text.startswith("tokenizer=") else text for text in settings]
    if kind is not None and kind not in KINDS:
        raise ConfigError(f"unknown record type {kind!r}", hint=f"available: {', '.join(KINDS)}")
    hardware = read_hardware(gpu, memory, gpus)
    is_elsewhere = hardware.gpu_bytes is not None
    option = "--gpu" if gpu else "--memory"
    if is_elsewhere and not with_model:
        raise ConfigError(f"{option} and --data-only are mutually exclusive", hint="remove one of them")

    if _is_pipeline(target):
        from fairlead.apps.inspection.plans import inspect_pipeline

        if not with_model:
            hint = "inspect the recipe or the data of one of its stages"
            raise ConfigError(f"{target} is a pipeline, whose data cannot be inspected as a whole", hint)
        return Inspected(target, hardware, inspect_pipeline(target, settings, hardware, with_data=with_data))
    if _is_recipe(target):
        from fairlead.apps.inspection.plans import inspect_recipe

        record = None if kind is None else KINDS[kind]
        return Inspected(
            target, hardware, *inspect_recipe(target, settings, record, rows, with_model, with_data, hardware)
        )
    if with_model and kind is None and (model := _find_model_path(target)):
        from fairlead.apps.inspection.plans import inspect_model

        return Inspected(target, hardware, [inspect_model(model, settings, hardware)])
    if is_elsewhere:
        raise ConfigError(
            f"{option} needs a recipe or a model, but {target} is neither", hint=f"remove {option} to inspect data"
        )

    resolved = load_recipe(
        {"algorithm": "inspect", "data": {"path": target}}, settings, settings_of=lambda _: ("inspect", Section)
    )
    record = KINDS[kind or detect_record_kind(resolved.recipe)]
    return Inspected(target, hardware, data=inspect_records(target, resolved.recipe, record, rows))


def _is_recipe(target: str) -> bool:
    if Path(target).exists() or Path(target).suffix in (".yaml", ".yml"):
        return Path(target).suffix in (".yaml", ".yml")
    return target in list_builtin_files()


def _is_pipeline(target: str) -> bool:
    path = Path(target)
    if path.is_file():
        return _is_recipe(target) and "stages" in read_mapping(path)[0]
    return not path.exists() and target in list_builtin_files("pipeline")


def _find_model_path(target: str) -> str | None:
    """Return the `model.path` for a target that is a model, or None. A possible Hub ID is looked up on the Hub."""
    path = Path(target)
    if path.name == "config.json" and path.is_file():
        return str(path.parent)
    if path.is_dir():
        configs = [
            candidate / name for candidate in (path, path / "model") for name in ("config.json", "adapter_config.json")
        ]
        return target if any(candidate.is_file() for candidate in configs) else None
    if path.exists():
        return None
    from fairlead.run.memory.meta import list_bundled_configs, model_config

    if target in list_bundled_configs():
        return target
    if target.count("/") != 1 or target.startswith((".", "/", "~")):
        return None
    try:
        model_config(target)
    except ModelError:
        return None  # Treat it as a data set. If it is not one either, loading it reports the error.
    return target

"""Sorts the arguments of `fairlead.train` into settings and loaded objects."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np

from fairlead.config.files import parse_override
from fairlead.config.resolve import ResolvedRecipe
from fairlead.errors import ConfigError, DataError, ModelError
from fairlead.images.processor import unwrap_processor
from fairlead.models.loading.quantize import keep_weight_layout
from fairlead.models.lora.given import read_given_adapter
from fairlead.rollout.rewards.given import name_functions
from fairlead.rollout.rewards.loaded import LoadedReward
from fairlead.run.inputs.data import PythonInputs
from fairlead.run.inputs.in_memory import UnfinishedRun, get_unfinished
from fairlead.run.loading.handover import find_wrapper
from fairlead.run.loop.callbacks import create_callbacks
from fairlead.run.memory.meta import copy_config
from fairlead.run.settings.inherit import inherit_settings
from fairlead.run.settings.resolve import list_example_task, resolve

Location = str | os.PathLike[str]
"""A path, a Hub ID, or the `RunResult` of an earlier stage."""
EnvironmentFactory = Callable[[], Any] | str
AgentFunction = Callable[..., Any] | str
KEYS = {"model": "model.path", "tokenizer": "model.tokenizer", "data": "data.path", "eval_data": "data.eval_path"}
"""The setting that each argument replaces."""


def read_arguments(
    recipe: str | Path | Mapping[str, Any],
    settings: Mapping[str, Any] | Sequence[str],
    inputs: Mapping[str, Any],
    reward: Any,
    reward_tokenizer: Any,
    callbacks: Any,
    episodes: Mapping[str, Any] = {},
    *,
    keeps_adapter: bool = False,
    start: UnfinishedRun | None = None,
) -> tuple[ResolvedRecipe, PythonInputs]:
    """Return the resolved recipe and the loaded objects. ``inputs`` has a value or None for each of `KEYS`.

    ``episodes`` has the arguments ``tools``, ``environment_factory`` and ``agent``. A model that an unfinished run has
    changed goes back to its state before that run. With ``keeps_adapter``, it only goes back to a given ``start``, and
    even a new adapter keeps its weights.
    """
    callbacks = create_callbacks(callbacks)
    overrides = read_settings(settings)
    objects = dict[str, Any]()
    for name, value in inputs.items():
        value = convert_paths(value)
        if isinstance(value, str) or (name == "data" and is_path_list(value)):
            overrides[KEYS[name]] = value
        elif value is not None:
            objects[name] = as_rows(value, name) if "data" in name else value
            overrides[KEYS[name]] = None
    if "tokenizer" in objects:
        objects["tokenizer"] = unwrap_processor(objects["tokenizer"])
    if inputs["model"] is not None:
        overrides["model.scratch"] = None
    if "model" in objects:
        if not keeps_adapter and (unfinished := get_unfinished(objects["model"])) and unfinished.can_restore:
            start = unfinished
        objects |= _describe_model(objects["model"], start, keeps_adapter=keeps_adapter)
        keep_weight_layout(objects["model"])
        if adapter := objects.get("adapter"):
            overrides = {"model.adapter": adapter.settings.model_dump()} | overrides
    resolved = resolve(recipe, overrides)
    reward = convert_paths(reward)
    objects["objects"] = {name: value for name, value in episodes.items() if value}
    for name in objects["objects"].keys() - type(resolved.recipe.settings).model_fields:
        raise ConfigError(
            f"{resolved.section} cannot use {name}", hint="use grpo, rloo, reinforce, ppo, raft or distill"
        )
    if objects["objects"].keys() & {"environment_factory", "agent"}:
        resolved = resolve(recipe, overrides := overrides | list_example_task(resolved))
    run = resolved.recipe.run
    folder = Path(run.directory) / (run.name or resolved.section)
    if isinstance(reward, str):
        resolved = resolve(recipe, overrides | {f"{resolved.section}.reward": reward})
    elif reward is not None:
        objects["objects"]["reward"] = _wrap_models(reward, reward_tokenizer)
        if "reward" not in type(resolved.recipe.settings).model_fields:
            warning = f"reward= has no effect: {resolved.section} does not use a reward"
            resolved = replace(resolved, warnings=(*resolved.warnings, warning))
        else:
            resolved = resolve(recipe, overrides | {f"{resolved.section}.reward": None})
    if "model" in objects:
        resolved = inherit_settings(resolved, copy_config(objects["model"]).to_dict())
        if start is not None and objects["resets_model"] and start.path == folder.resolve():
            objects["model_sha256"] = start.sha256
        if objects.get("start_adapter") and resolved.recipe.model.adapter is None:
            raise ModelError(
                "model.adapter is null, but the given model has an adapter, which would be lost",
                hint="remove that setting, or pass model.merge_and_unload()",
            )
    return resolved, PythonInputs(**objects, callbacks=callbacks)


def read_settings(settings: Mapping[str, Any] | Sequence[str]) -> dict[str, Any]:
    """Return the values by dotted key, from a mapping or from `key=value` strings."""
    if isinstance(settings, Mapping):
        values = {key: convert_paths(value) for key, value in settings.items()}
        return {key: name_functions(value) if key.endswith("train.metric") else value for key, value in values.items()}
    if not isinstance(settings, Iterable):
        raise ConfigError(
            f"settings must be a dictionary or a list of key=value strings, got a {type(settings).__name__}",
            hint="to use training arguments or a LoraConfig, import a trainer from fairlead.trl",
        )
    return dict(map(parse_override, [settings] if isinstance(settings, str) else settings))


def convert_paths(value: Any) -> Any:
    """Replace a `Path` or a `RunResult` by its string, also inside a list."""
    if isinstance(value, list | tuple) and any(isinstance(item, os.PathLike) for item in value):
        return [convert_paths(item) for item in value]
    return os.fspath(value) if isinstance(value, os.PathLike) else value


def as_rows(data: Any, name: str) -> Iterable[Any]:
    """Return in-memory data as an iterable of rows. Iterating a DataFrame or a DatasetDict would give only its keys."""
    if hasattr(data, "itertuples"):
        return _convert_arrays(data.astype(object).where(data.notna(), None).to_dict("records"))
    if isinstance(data, Mapping):
        raise DataError(
            f"{name} must be a list of rows, but it is a {type(data).__name__} with the keys {list(data)[:5]}",
            hint=f'select a split, as in {name}=dataset["train"], or convert columns with datasets.Dataset.from_dict',
        )
    if not hasattr(data, "__iter__") and not hasattr(data, "__getitem__"):
        raise DataError(f"{name} cannot be of type {type(data).__name__}", hint="pass a path or a list of rows")
    return data


def _convert_arrays(value: Any) -> Any:
    """pandas reads the lists of a Parquet file, such as messages and images, as arrays of objects."""
    if isinstance(value, dict):
        return {name: _convert_arrays(item) for name, item in value.items()}
    is_list = isinstance(value, list) or (isinstance(value, np.ndarray) and value.dtype == object)
    return list(map(_convert_arrays, value)) if is_list else value


def is_path_list(value: Any) -> bool:
    return isinstance(value, list | tuple) and bool(value) and all(isinstance(item, str) for item in value)


def _describe_model(model: Any, start: UnfinishedRun | None, *, keeps_adapter: bool) -> dict[str, Any]:
    """Return the fields of `PythonInputs` for a loaded model."""
    if not hasattr(model, "config") or not hasattr(model, "state_dict"):
        raise ModelError(
            f"model cannot be of type {type(model).__name__}",
            hint="pass a path, a Hub ID, the result of fairlead.train, or a transformers model",
        )
    model = find_wrapper(model)
    if not hasattr(model, "peft_config"):
        is_merged = start is not None and start.peft_model
        return {"model": model, "resets_model": start is not None and not is_merged}

    adapter = read_given_adapter(model, keeps_untrained=keeps_adapter) if start is None else start.adapter
    return {
        "model": model.get_base_model(),
        "peft_model": model,
        "adapter": adapter,
        "start_adapter": adapter and adapter.start,
        "resets_model": start is not None,
    }


def _wrap_models(reward: Any, tokenizer: Any) -> Any:
    if isinstance(reward, list | tuple):
        return [_wrap_models(source, tokenizer) for source in reward]
    if isinstance(reward, Mapping) and "function" in reward:
        return {**reward, "function": _wrap_models(reward["function"], tokenizer)}
    return LoadedReward(reward, tokenizer) if hasattr(reward, "can_generate") else reward

"""Fills in the settings that follow from the starting checkpoint: its quantisation and its context length."""

from __future__ import annotations

import json
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

from fairlead.config import AdapterSection, QuantizeSection
from fairlead.config.resolve import ResolvedRecipe
from fairlead.errors import ConfigError, ModelError
from fairlead.models.loading.location import locate_base, read_meta
from fairlead.models.loading.weights_hash import find_weights_folder


def fetch_config(path: str | None) -> None:
    """Download the config.json of a Hub model, because `inherit_settings` reads only local files."""
    from fairlead.models.loading.folders import resolve_folder
    from fairlead.models.loading.pretrained import read_config

    with suppress(ModelError):  # Loading the model reports it.
        if path and not Path(path).exists() and find_weights_folder(path) is None and resolve_folder(path) is None:
            read_config(path)


def inherit_settings(resolved: ResolvedRecipe) -> ResolvedRecipe:
    """Return the recipe adapted to `model.path`. Settings that the user chose stay as they are."""
    recipe = resolved.recipe
    path = resolved.recipe.model.path
    if path is None or (folder := _find_folder(path)) is None:
        return resolved

    def is_free(key: str) -> bool:
        return not any(resolved.is_chosen(name) for name in resolved.origins if f"{name}.".startswith(f"{key}."))

    config = _read_config(folder)
    values = dict[str, Any]()
    stored = QuantizeSection.from_checkpoint(config.get("quantization_config"))
    previous = (read_meta(folder).get("base") or {}).get("quantize")
    quantize = QuantizeSection.model_validate(previous) if previous else stored
    takes_adapter = recipe.model.adapter or (is_free("model.adapter") and not recipe.model.num_layers_unfrozen)
    if stored and not takes_adapter:
        raise ConfigError(
            f"{path} is stored in {stored.bits} bits, and quantised weights cannot be trained directly",
            hint="set model.adapter=lora, or give the unquantised model",
        )
    if quantize and takes_adapter and is_free("model.quantize") and (stored or recipe.model.quantize is None):
        values |= {"model.quantize": quantize, "model.adapter": recipe.model.adapter or AdapterSection()}
    text = config.get("text_config") or config
    limit = text.get("max_position_embeddings") or text.get("n_positions")
    if isinstance(limit, int) and 1 < limit < recipe.data.max_length and is_free("data.max_length"):
        values["data.max_length"] = limit
    inherited = dict(resolved.inherited)
    for key, value in values.items():
        section, name = key.split(".")
        if getattr(getattr(recipe, section), name) != value:
            inherited[key] = resolved.as_dict()[section][name]
            recipe = recipe.model_copy(update={section: getattr(recipe, section).model_copy(update={name: value})})
    return replace(resolved, recipe=recipe, inherited=inherited) if inherited else resolved


def describe_inherited(resolved: ResolvedRecipe) -> list[str]:
    """Return a note for each setting that was taken from the starting checkpoint."""
    model = resolved.recipe.model
    notes = list[str]()
    if "model.quantize" in resolved.inherited and model.quantize:
        notes.append(f"model.quantize: an adapter is trained on {model.quantize.bits}-bit weights, as in {model.path}")
    if "data.max_length" in resolved.inherited:
        notes.append(f"data.max_length: {resolved.recipe.data.max_length}, the context length of {model.path}")
    return notes


def _find_folder(path: str) -> Path | None:
    with suppress(OSError, ValueError):
        return Path(path) / "model" if (Path(path) / "model").is_dir() else find_weights_folder(path)
    return None


def _read_config(folder: Path) -> dict[str, Any]:
    """Return the config.json of a model or of an adapter's base. Loading the model reports a damaged one."""
    with suppress(OSError, ValueError, TypeError, AttributeError, RecursionError):
        if (folder / "adapter_config.json").is_file():
            folder = _find_folder(locate_base(folder) or str(folder)) or folder
        return dict(json.loads((folder / "config.json").read_text("utf-8")))
    return {}

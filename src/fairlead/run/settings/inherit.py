"""Fills in the settings that follow from the starting checkpoint: its size, quantisation and context length."""

from __future__ import annotations

import json
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

from fairlead.config import AdapterSection, QuantizeSection
from fairlead.config.resolve import ResolvedRecipe
from fairlead.errors import ConfigError, ModelError
from fairlead.models.loading.location import locate_base, read_meta
from fairlead.models.loading.weights_hash import find_weights_folder
from fairlead.run.memory.bundled import list_bundled_configs

SIZE_DEPENDENT_RECIPE = "grpo"
"""The built-in recipe that trains all weights of a small model, and an adapter on any other."""
MAX_SMALL_PARAMETERS = 700_000_000
"""Full fine-tuning takes 16 bytes per parameter, so larger models leave no room for activations on a 16 GB GPU."""


def fetch_config(path: str | None) -> None:
    """Download the config.json of a Hub model, because `inherit_settings` reads only local files."""
    from fairlead.models.loading.folders import resolve_folder
    from fairlead.models.loading.pretrained import read_config

    if not path or Path(path).exists() or path in list_bundled_configs():
        return
    with suppress(ModelError):  # Loading the model reports it.
        if find_weights_folder(path) is None and resolve_folder(path) is None:
            read_config(path)


def inherit_settings(resolved: ResolvedRecipe, loaded_config: Mapping[str, Any] | None = None) -> ResolvedRecipe:
    """Return the recipe adapted to `model.path` or to a loaded model. Settings that the user chose stay as they are."""
    recipe = resolved.recipe
    path = resolved.recipe.model.path
    folder = None if path is None else _find_folder(path)
    config = loaded_config if folder is None else _read_config(folder)
    if config is None:
        return resolved

    def is_free(key: str) -> bool:
        return not any(resolved.is_chosen(name) for name in resolved.origins if f"{name}.".startswith(f"{key}."))

    values = dict[str, Any]()
    stored = QuantizeSection.from_checkpoint(config.get("quantization_config"))
    previous = (read_meta(folder).get("base") or {}).get("quantize")
    quantize = QuantizeSection.model_validate(previous) if previous else stored
    takes_adapter = recipe.model.adapter or (is_free("model.adapter") and not recipe.model.num_layers_unfrozen)
    if stored and not takes_adapter:
        raise ConfigError(
            f"{path or 'the model'} is stored in {stored.bits} bits, and quantised weights cannot be trained directly",
            hint="set model.adapter=lora, or give the unquantised model",
        )
    if quantize and takes_adapter and is_free("model.quantize") and (stored or recipe.model.quantize is None):
        values["model.adapter"] = recipe.model.adapter or AdapterSection()
        if folder is not None:  # A loaded model is quantised already.
            values["model.quantize"] = quantize
    text = config.get("text_config") or config
    follows_size = resolved.section == SIZE_DEPENDENT_RECIPE and not resolved.is_chosen("algorithm")
    if follows_size and takes_adapter and recipe.train.shard == "none" and not _is_small(text):
        values["model.adapter"] = recipe.model.adapter or AdapterSection()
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


def _is_small(config: Mapping[str, Any]) -> bool:
    """Estimate the size of a text model from its dimensions. Building it would need torch, which `--dry-run` avoids."""

    def read(*names: str) -> int:
        return next((config[name] for name in names if isinstance(config.get(name), int)), 0)

    width = read("hidden_size", "n_embd", "n_embed", "d_model")
    mlp_width = read("moe_intermediate_size", "intermediate_size") or 8 * width // 3
    num_experts = read("num_experts", "num_local_experts", "n_routed_experts", "moe_num_experts") or 1
    layer = 4 * width**2 + 3 * width * mlp_width * num_experts
    num_layers = read("num_hidden_layers", "num_layers", "n_layer", "n_layers")
    return num_layers * layer + read("vocab_size") * width <= MAX_SMALL_PARAMETERS


def describe_inherited(resolved: ResolvedRecipe) -> list[str]:
    """Return a note for each setting that was taken from the starting checkpoint."""
    model = resolved.recipe.model
    name = model.path or "the model"
    notes = list[str]()
    if "model.quantize" in resolved.inherited and model.quantize:
        notes.append(f"model.quantize: an adapter is trained on {model.quantize.bits}-bit weights, as in {model.path}")
    elif "model.adapter" in resolved.inherited and model.adapter:
        notes.append("model.adapter: lora, because the model is large or quantised (null trains all weights)")
    if "data.max_length" in resolved.inherited:
        notes.append(f"data.max_length: {resolved.recipe.data.max_length}, the context length of {name}")
    return notes


def _find_folder(path: str) -> Path | None:
    with suppress(OSError, ValueError):
        folder = Path(path) / "model" if (Path(path) / "model").is_dir() else find_weights_folder(path)
        return folder or list_bundled_configs().get(path)
    return None


def _read_config(folder: Path) -> dict[str, Any]:
    """Return the config.json of a model or of an adapter's base. Loading the model reports a damaged one."""
    with suppress(OSError, ValueError, TypeError, AttributeError, RecursionError):
        if (folder / "adapter_config.json").is_file():
            folder = _find_folder(locate_base(folder) or str(folder)) or folder
        return dict(json.loads((folder / "config.json").read_text("utf-8")))
    return {}

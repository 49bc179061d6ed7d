"""Finds the inputs of a merge: the chain of adapters, their base model and its quantisation during training."""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
import yaml

from fairlead.config import QuantizeSection
from fairlead.errors import ModelError
from fairlead.models.loading.folders import is_adapter, list_chain, make_cycle_error, require_base_name, resolve_folder
from fairlead.models.loading.location import read_meta
from fairlead.models.loading.quantize import require_known_format
from fairlead.models.loading.saved_model import SavedModel, open_saved_model
from fairlead.models.loading.weights_hash import find_weights_folder, weights_sha256
from fairlead.models.lora.saved import warn_if_untrained
from fairlead.models.merge.deltas import Delta
from fairlead.models.merge.verify import Quantisation
from fairlead.results.tracking.upgrade import rename_settings

FILES = ["*.json", "*.safetensors", "*.txt", "*.model", "*.jinja"]
"""The files to download from the Hub. The .bin files are downloaded only if there are no safetensors."""


@dataclass(frozen=True, slots=True)
class MergeSource:
    """A base model and its adapters, in the order in which they apply. A model with full weights has no adapters."""

    model: SavedModel
    folder: Path
    """The folder of the last adapter, or of the model if it has no adapters."""
    base: Path
    base_name: str
    """The path or Hub ID by which the adapters refer to the base model."""
    deltas: tuple[Delta, ...]
    quantised: Quantisation | None
    """Set if the adapters were trained on a quantised base, or if the base is stored quantised."""
    scores: bool
    """Whether the model is a sequence classifier instead of a causal language model."""

    @classmethod
    def find(cls, run: str) -> MergeSource:
        """Follow ``run`` to its base model. Raises ModelError if a base is missing or has changed since training."""
        folder = current = _locate(run, None)
        name = run
        chain = list[Delta]()
        while is_adapter(current):
            chain.insert(0, Delta.read(current))
            warn_if_untrained(current)
            name = require_base_name(current)
            base = _locate(name, current)
            list_chain(str(current))  # This checks the base, which a Hub ID allows only after the download.
            if base in [delta.folder for delta in chain]:
                raise make_cycle_error(base)
            current = base

        model = open_saved_model(folder)
        config = json.loads((current / "config.json").read_text("utf-8"))
        architecture = (config.get("architectures") or [""])[0]
        scores = chain[-1].scores if chain else architecture.endswith("ForSequenceClassification")
        quantised = _read_stored_quantisation(name, config) or (
            _read_training_quantisation(folder, model.run) if chain else None
        )
        return cls(model, folder, current, name, tuple(chain), quantised, scores)


def _locate(name: str, adapter: Path | None) -> Path:
    """Return the folder of a path, a run or a Hub ID. ``adapter`` is the adapter that names it as its base."""
    try:
        return resolve_folder(name) or _download(name)
    except ModelError as error:
        if adapter is None:
            raise
        raise ModelError(
            f"cannot find the base model of {adapter}: {error.message}",
            hint="run the command where that path exists, or correct base_model_name_or_path in adapter_config.json",
        ) from error


def _download(name: str) -> Path:
    """Return the model's folder in the Hub cache, and download it first if necessary."""
    from huggingface_hub import snapshot_download

    if weights_sha256(name) is not None and (folder := find_weights_folder(name)) is not None:
        return folder
    try:
        folder = Path(snapshot_download(name, allow_patterns=FILES))
        if not any(folder.glob("*.safetensors")):
            snapshot_download(name, allow_patterns=["*.bin"])
    except Exception as error:  # The Hub client passes on the exceptions of two different HTTP libraries.
        raise ModelError(
            f"cannot download {name}: {str(error).splitlines()[0]}",
            hint=f"no folder {name} exists, so it was treated as a Hub ID; check the path and the network connection",
        ) from error
    return folder


def _read_stored_quantisation(name: str, config: Mapping[str, Any]) -> Quantisation | None:
    """Return the quantisation of a base model that is stored quantised, or None."""
    settings = config.get("quantization_config")
    require_known_format(name, settings)
    if settings is None or QuantizeSection.from_checkpoint(settings) is None:
        return None
    return Quantisation(settings, None, torch.float32)


def _read_training_quantisation(folder: Path, run: Path | None) -> Quantisation | None:
    """Return how the base was quantised in training, from the adapter's metadata or the recipe, or None."""
    recipe: dict[str, Any] = {}
    if run is not None:
        recipe = (yaml.safe_load((run / "recipe.yaml").read_text("utf-8")) or {}).get("model") or {}
    settings = (read_meta(folder).get("base") or {}).get("quantize") or recipe.get("quantize")
    if not settings:
        return None
    dtype = recipe.get("dtype", "auto")
    if dtype == "auto":  # Older manifests do not record it.
        manifest = folder.parent / "manifest.json"
        hardware = json.loads(manifest.read_text("utf-8"))["hardware"] if manifest.is_file() else {}
        dtype = hardware.get("dtype") or ("float32" if hardware.get("device", "cpu") == "cpu" else "bfloat16")
    section = QuantizeSection.model_validate(rename_settings(settings, "quantize"))
    return Quantisation(section.model_dump(mode="json"), section, getattr(torch, dtype))

"""Reads the settings with which a saved model was trained, so that inference can load it in the same way."""

from __future__ import annotations

from typing import Any

import torch

from fairlead.config import ModelSection
from fairlead.config.files import read_mapping
from fairlead.errors import ConfigError
from fairlead.models.fast import attention, kernels
from fairlead.models.loading.folders import is_adapter, resolve_folder
from fairlead.models.loading.location import read_meta


def read_run_settings(path: str, device: torch.device) -> ModelSection:
    """Return the dtype, quantisation, attention and kernels of a model's run, as far as ``device`` supports them."""
    folder = resolve_folder(path)
    settings = dict[str, Any]()
    if folder is not None and folder.name == "model" and (folder.parent / "recipe.yaml").is_file():
        stored = read_mapping(folder.parent / "recipe.yaml")[0].get("model") or {}
        settings = {name: stored[name] for name in ("dtype", "attention", "kernels") if name in stored}
    if folder is not None and is_adapter(folder):
        settings |= {"adapter": "lora", "quantize": (read_meta(folder).get("base") or {}).get("quantize")}
    for name, require in (("attention", attention.require_device), ("kernels", kernels.require_available)):
        try:
            require(settings.get(name, "auto"), device)
        except ConfigError:  # The model was trained on a different machine.
            del settings[name]
    return ModelSection(path=path, **settings)

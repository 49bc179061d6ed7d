"""Lets the models that are loaded for inference at the same time share one copy of their base weights.

`evaluate` loads a policy, its reference and a reward model, which are often three adapters on the same base.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Hashable
from typing import Any
from weakref import WeakValueDictionary

from fairlead.models.loading.weights_hash import find_weights_folder

_originals: WeakValueDictionary[Hashable, Any] = WeakValueDictionary()


def share_weights(origin: str, settings: Hashable, load: Callable[[], Any]) -> Any:
    """Return a model with its own modules, which shares its tensors with live models of the same files and settings."""
    if (folder := find_weights_folder(origin)) is None:
        return load()
    files = tuple((path.name, path.stat().st_mtime_ns) for path in sorted(folder.iterdir()) if path.is_file())
    key = (folder.resolve(), files, settings)
    if (original := _originals.get(key)) is None:
        original = load()
        if getattr(original, "is_loaded_in_8bit", False):  # Its layers move data out of their parameters when they run.
            return original
        _originals[key] = original
    shared = [*original.parameters(), *(getattr(module, "quant_state", None) for module in original.modules())]
    model = copy.deepcopy(original, {id(item): item for item in shared})
    vars(model)["_original"] = original  # This keeps the entry alive without registering a submodule.
    return model

"""Reads a saved model's metadata and finds an adapter's base model, even in a moved project. It does not import
torch.
"""

from __future__ import annotations

import json
import os
from pathlib import Path
from typing import Any

from fairlead.errors import ModelError
from fairlead.models.loading.weights_hash import weights_sha256
from fairlead.results.tracking.upgrade import upgrade_reward_meta
from fairlead.utils.files import find_moved

META = "fairlead.json"
"""The file next to the weights that records their template, role and base model."""


def read_meta(folder: Path | None) -> dict[str, Any]:
    path = None if folder is None else folder / META
    if path is None or not path.is_file():
        return {}
    try:
        return dict(json.loads(path.read_text("utf-8")))
    except (ValueError, TypeError, RecursionError) as error:
        raise ModelError(f"{path} is damaged: {error}", hint="download or save the model again") from error


def was_trained_on_reasoning(folder: Path | None) -> bool:
    """Return whether the responses that a reward model learned from contained reasoning."""
    return folder is not None and bool(upgrade_reward_meta(read_meta(folder), folder).get("reads_reasoning"))


def locate_base(folder: Path) -> str | None:
    """Return the folder or Hub id of a saved adapter's base.

    A base inside the adapter's own project is preferred to the recorded path, so that a copy of a project does not
    depend on the original. A folder at a different path is accepted only if its weights have the recorded hash.
    """
    name = json.loads((folder / "adapter_config.json").read_text("utf-8")).get("base_model_name_or_path")
    base = read_meta(folder).get("base") or {}
    names = dict.fromkeys(entry for entry in (name, base.get("path")) if entry)
    recorded = [parent / entry for entry in names for parent in (*folder.resolve().parents, Path())]
    recorded = [path for path in recorded if os.path.exists(path)]
    # If the adapter's own setting points to an existing folder, a user may have edited it, so it takes precedence.
    searched = [name] if name and os.path.exists(name) else names
    candidates = dict.fromkeys([*(path for entry in searched for path in find_moved(entry, folder)), *recorded[:1]])
    if base.get("sha256") and list(candidates) != recorded[:1]:
        for path in candidates:
            if weights_sha256(path) == base["sha256"]:
                return str(path)
    return str(recorded[0]) if recorded else name

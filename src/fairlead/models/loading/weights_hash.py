"""Identifies a model by the hash of its weights files on disk, independently of how it is loaded."""

from __future__ import annotations

import hashlib
from pathlib import Path

from fairlead.utils.files import hash_once

WEIGHTS = ("adapter_model.safetensors", "adapter_model.bin", "model*.safetensors", "pytorch_model*.bin")
"""The patterns of weights files. Only the first pattern that matches is used."""


def find_weights_folder(origin: str | Path) -> Path | None:
    """Return a local folder unchanged, or the cached folder of a Hub ID. Return None if it is not on this machine."""
    if Path(origin).is_dir():
        return Path(origin)
    from huggingface_hub import try_to_load_from_cache
    from huggingface_hub.errors import HFValidationError

    try:
        config_file = try_to_load_from_cache(str(origin), "config.json")
    except HFValidationError:
        return None
    return Path(config_file).parent if isinstance(config_file, str) else None


def weights_sha256(origin: str | Path) -> str | None:
    """Return the SHA-256 of the weights, or None if there are none. For shards, it hashes their `sha256sum` output."""
    folder = find_weights_folder(origin)
    files = next((matches for pattern in WEIGHTS if folder and (matches := sorted(folder.glob(pattern)))), [])
    lines = [f"{hash_once(path)}  {path.name}\n" for path in files]
    if len(lines) < 2:
        return lines[0].split()[0] if lines else None
    return hashlib.sha256("".join(lines).encode()).hexdigest()

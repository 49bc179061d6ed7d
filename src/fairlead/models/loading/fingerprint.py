"""Identifies a model by everything that affects its output: weights, tokenizer, template and generation settings."""

from __future__ import annotations

from pathlib import Path

from fairlead.models.loading.folders import list_chain
from fairlead.models.loading.weights_hash import weights_sha256
from fairlead.utils.files import combine_hashes, hash_once

MODEL_FILES = (
    *("config.json", "*_config.json", "fairlead.json", "preferred.json"),
    *("*.safetensors", "*.index.json", "pytorch_model*.bin", "adapter_model.bin"),
    *("tokenizer*.json", "tekken.json", "*.model", "*.tiktoken", "vocab.*", "merges.txt"),
    *("special_tokens_map.json", "added_tokens.json", "chat_template.*", "additional_chat_templates/*.jinja"),
)
"""The files that transformers, peft or Fairlead read from the folder of a model or a tokenizer."""


def fingerprint_model(path: str | Path) -> str:
    """Return the fingerprint of a run, a model folder, a GGUF file or a Hub ID. An adapter's includes its base.

    Raises ModelError if there is no such model.
    """
    parts: dict[str, str] = {}
    for level, origin in enumerate(list_chain(str(path))):
        if Path(origin).is_dir():
            parts[str(level)] = fingerprint_folder(Path(origin))
        else:  # Which other files of a Hub model are cached depends on earlier commands.
            parts[str(level)] = f"{origin} {weights_sha256(origin)}"
    return combine_hashes(parts)


def fingerprint_folder(folder: Path) -> str:
    """Return the part of a fingerprint that is in one folder.

    For a model that Fairlead saved, this needs no base model, because the folder records the hash of those weights.
    """
    return combine_hashes(hash_model_files(folder))


def hash_model_files(folder: Path) -> dict[str, str]:
    files = {file for pattern in MODEL_FILES for file in folder.glob(pattern) if file.is_file()}
    names = sorted(file.relative_to(folder).as_posix() for file in files if not file.name.startswith("."))
    return {name: hash_once(folder / name) for name in names}

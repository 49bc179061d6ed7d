"""Finds the folder that contains a model's weights, and the base model of an adapter. Imports no torch."""

from __future__ import annotations

from difflib import SequenceMatcher
from pathlib import Path
from typing import Any

from fairlead.errors import ModelError
from fairlead.models.loading.location import locate_base, read_meta
from fairlead.models.loading.weights_hash import weights_sha256


def resolve_folder(path: str) -> Path | None:
    """Return the folder that contains a model's weights, or None for a Hub ID.

    This is the path itself, the `model/` folder of a run, or the cached conversion of a GGUF file.
    """
    folder = Path(path)
    if folder.suffix == ".gguf" and folder.is_file():
        from fairlead.models.loading.gguf_import import convert_gguf

        return convert_gguf(folder)
    if (folder / "model" / "config.json").is_file() or (folder / "model" / "adapter_config.json").is_file():
        return folder / "model"
    if folder.is_dir():
        files = sorted(str(file) for file in folder.glob("*.gguf"))
        if files and not (folder / "config.json").is_file():
            raise ModelError(f"{path} is a folder of GGUF files", hint=f"specify one of them: {', '.join(files[:3])}")
        if not (folder / "config.json").is_file() and not (folder / "adapter_config.json").is_file():
            if (folder / "recipe.yaml").is_file():
                raise ModelError(
                    f"{path} has not finished: it has no model yet", hint=f"resume it with `fairlead resume {path}`"
                )
            raise ModelError(
                f"{path} contains no model: it has no config.json, adapter_config.json or model/ folder",
                hint="use a finished run, or a folder saved by transformers or peft",
            )
        return folder
    if folder.exists():
        raise ModelError(f"{path} is a file, not a model", hint="use a run, a model folder, a GGUF file or a Hub ID")
    if path.startswith((".", "/", "~")) or path.count("/") != 1 or folder.parent.is_dir():
        similar = sorted(str(other) for other in folder.parent.glob("*/") if resembles(other.name, folder.name))[:3]
        hint = (
            f"did you mean {' or '.join(similar)}?" if similar else "check the path; a Hub ID has the form owner/name"
        )
        raise ModelError(f"{path} does not exist", hint=hint)
    return None


def resembles(one: str, other: str) -> bool:
    """Return whether one name could be a misspelling of the other."""
    return SequenceMatcher(None, one.lower(), other.lower()).ratio() > 0.6


def find_base_origin(path: str) -> str:
    """Return the folder or Hub ID of an adapter's base model. For any other model, return its own."""
    folder = resolve_folder(path)
    if folder is None:
        return path
    return find_base(folder) if (folder / "adapter_config.json").is_file() else str(folder)


def require_base_name(folder: Path) -> str:
    """Return the path or Hub ID by which an adapter refers to its base model. Raises ModelError if it has none."""
    if name := locate_base(folder):
        return name
    raise ModelError(
        f"the adapter {folder} does not name its base model",
        hint="set base_model_name_or_path in its adapter_config.json",
    )


def find_base(folder: Path) -> str:
    """Return the folder or Hub ID of an adapter's base model. Raises ModelError if it is unnamed or has changed."""
    name = require_base_name(folder)
    base_folder = resolve_folder(name)
    origin = name if base_folder is None else str(base_folder)
    recorded = read_meta(folder).get("base", {}).get("sha256")
    if recorded is not None and weights_sha256(origin) not in (recorded, None):
        raise ModelError(
            f"the weights of {origin} have changed since the adapter {folder} was trained",
            hint=f"restore the base model it was trained on, whose sha256 is {recorded}",
        )
    return origin


def is_adapter(origin: str | Path) -> bool:
    return (Path(origin) / "adapter_config.json").is_file()


def list_chain(path: str) -> list[str]:
    """Return the model's own folder or Hub id, followed by its bases. The last one has full weights."""
    chain = [str(resolve_folder(path) or path)]
    while is_adapter(chain[-1]):
        if (base := find_base(Path(chain[-1]))) in chain:
            raise make_cycle_error(base)
        chain.append(base)
    return chain


def make_cycle_error(adapter: str | Path) -> ModelError:
    return ModelError(
        f"the adapter {adapter} refers to itself as its base model",
        hint="correct base_model_name_or_path in its adapter_config.json",
    )


def read_base_config(path: str) -> Any:
    """Return the transformers configuration of a model, or of an adapter's base."""
    from fairlead.models.loading.pretrained import read_config

    return read_config(list_chain(path)[-1])

"""Locates the results of a model that is not a run. They get their own folder, outside the model and the Hub cache."""

from __future__ import annotations

import hashlib
import json
from pathlib import Path

from fairlead.results.tracking.moved import find_moved_inputs
from fairlead.results.tracking.run_directory import RunDirectory

RESULTS_FOLDER = Path("runs/evaluated")


def get_results_folder(model: Path | str, home: Path | str | None = None) -> Path:
    """Return the folder under ``home`` for the results of a model, given as a path or a Hub ID.

    The folder has the model's name. If another model already uses that name, a hash of the path is appended.
    """
    home = Path(home or RESULTS_FOLDER)
    origin = identify_model(model)
    digest = hashlib.sha256(origin.encode("utf-8", "surrogateescape")).hexdigest()[:8]
    plain = home / get_model_name(model)
    with_hash = home / f"{get_model_name(model)}-{digest}"
    return with_hash if with_hash.is_dir() or read_evaluated_model(plain) not in (None, origin) else plain


def identify_model(model: Path | str) -> str:
    """Return an identifier that is valid in any working directory: the model's absolute path or its Hub ID.

    The `model/` folder of a run is identified by the run's path.
    """
    return str(get_run_folder(Path(model)).resolve()) if Path(model).exists() else str(model)


def get_run_folder(folder: Path) -> Path:
    """Return the run directory if ``folder`` is a run's `model/` folder, and otherwise ``folder`` itself."""
    return folder.parent if folder.name == "model" and (folder.parent / "recipe.yaml").is_file() else folder


def get_model_name(model: Path | str) -> str:
    """Return a short name for a model, taken from its path or Hub ID."""
    path = Path(model).resolve() if Path(model).exists() else Path(model)
    if path.parent.name == "snapshots":  # The Hub cache uses models--OWNER--NAME/snapshots/COMMIT
        return path.parent.parent.name.rpartition("--")[2]
    return path.stem if path.suffix == ".gguf" else path.name


def read_evaluated_model(folder: Path) -> str | None:
    """Return the model whose results are in ``folder``, or None if it has no results or is a run."""
    try:
        manifest = json.loads((folder / "manifest.json").read_bytes())
    except (OSError, ValueError):
        return None
    return manifest.get("model") if isinstance(manifest, dict) else None


def resolve_recipe_path(run: Path, path: str) -> str:
    """Resolve a path from a run's recipe, so that it is valid in the current working directory.

    The path was relative to one of the folders above the run, and it moves with the project. A Hub ID is returned
    unchanged.
    """
    own = (run.resolve(), run.resolve().parent)  # A run may be named after its starting model, and contain `best`.
    for parent in (*run.resolve().parents, Path()):
        if (parent / path).exists() and get_run_folder(parent / path).resolve() not in filter(_is_run, own):
            return str(parent / path)
    return find_moved_inputs(RunDirectory(run)).get(path, path)


def _is_run(folder: Path) -> bool:
    return (folder / "recipe.yaml").is_file()

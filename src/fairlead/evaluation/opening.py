"""Opens finished runs and other models for evaluation, and finds the model that a run started from."""

from __future__ import annotations

import json
import os
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Literal

import torch

from fairlead.algorithms import REGISTRY
from fairlead.config import DataSection, ModelSection, Recipe
from fairlead.data.rendering.templates import TEMPLATES
from fairlead.errors import ConfigError, FairleadError, RunError
from fairlead.evaluation.prompting import Prompting
from fairlead.evaluation.responses import EvaluatedRun
from fairlead.models.architecture import get_max_positions, is_classifier
from fairlead.models.loading.folders import is_adapter
from fairlead.models.loading.load import load_recipe_tokenizer
from fairlead.models.loading.saved_model import NO_LIMIT, open_saved_model
from fairlead.models.roles import Models
from fairlead.results.tracking import RunDirectory
from fairlead.results.tracking.results import get_results_folder, get_run_folder, identify_model, resolve_recipe_path
from fairlead.rollout import policy
from fairlead.run.loading.manifest import FORMAT_VERSION, format_now, read_versions
from fairlead.run.settings.resolve import resolve


def open_finished_run(path: Path | str) -> RunDirectory:
    """Open a run that has saved its model. Raises RunError if the run is missing or unfinished."""
    directory = RunDirectory.open(path)
    if not directory.model.is_dir():
        raise RunError(f"{path} has not finished: it has no model yet", hint=f"resume it with `fairlead resume {path}`")
    return directory


def list_paths(models: str | os.PathLike[str] | Sequence[str | os.PathLike[str]]) -> list[str]:
    """Return the paths of one model or several. A `RunResult` counts as a path."""
    locations = [models] if isinstance(models, str | os.PathLike | torch.nn.Module) else list(models)
    for location in locations:
        if not isinstance(location, str | os.PathLike):
            raise ConfigError(
                f"expected the path of a model, a Hub ID or a RunResult, got a {type(location).__name__}",
                hint="save a loaded model and its tokenizer with save_pretrained, and pass the folder",
            )
    return [os.fspath(location) for location in locations]


def open_runs(paths: Sequence[Path | str], home: Path | str | None = None) -> list[EvaluatedRun]:
    """Open runs and other models in order, without duplicates. Models that are not runs get the runs' length limit."""
    runs = {path: _open_run(path) for path in paths if _is_run(path)}
    opened = [runs[path] if path in runs else open_model(path, [*runs.values()], home) for path in paths]
    return list({run.place: run for run in opened}.values())


def _is_run(path: Path | str) -> bool:
    """Return whether a path is a run.

    A missing path counts as one, for the error message, unless it looks like a Hub ID.

    A Hub ID contains one slash, and its owner is not a local folder.
    """
    folder = get_run_folder(Path(path))
    if (folder / "recipe.yaml").is_file():
        return True
    if folder.exists():
        return False
    return str(path).count("/") != 1 or str(path).startswith((".", "/", "~")) or folder.parent.is_dir()


def _open_run(path: Path | str) -> EvaluatedRun:
    directory = open_finished_run(get_run_folder(Path(path)))
    recipe = resolve(directory.recipe).recipe
    saved = open_saved_model(directory.path)
    role = saved.meta.get("role", "policy")
    template = saved.template or recipe.data.template
    return EvaluatedRun(directory, recipe, role, template, saved.tokenizer, saved, Prompting.read(directory, recipe))


def open_model(
    path: Path | str,
    beside: Sequence[EvaluatedRun] = (),
    home: Path | str | None = None,
    *,
    tokenizer_path: str | None = None,
) -> EvaluatedRun:
    """Open a finished run, or any other model by its folder, file or Hub ID.

    A model that is not a run gets the length limit of the runs in ``beside``, and their template if it has none. If
    they started from it, it is also quantised as it was in training. Its results go to its own folder under
    ``home``. Raises RunError or ModelError if it cannot be opened.
    """
    if _is_run(path):
        return _open_run(path)
    path = str(path)
    saved = open_saved_model(path)
    descendants = [run.recipe for run in beside if get_starting_model(run) == identify_model(path)]
    quantised = next((recipe.model for recipe in descendants if recipe.model.quantize), None)
    precision = {} if quantised is None else quantised.model_dump(include={"dtype", "adapter", "quantize"})
    section = ModelSection(path=path, tokenizer=tokenizer_path, **precision)
    tokenizer, template = load_recipe_tokenizer(section, (), saved=saved)
    if template is None and not tokenizer.chat_template:
        template = next((run.template for run in beside if supports_template(tokenizer, run.template)), "plain")
    config = None if is_adapter(saved.origin) else saved.config
    limit = max((run.recipe.data.max_length for run in beside), default=NO_LIMIT)
    data = DataSection(max_length=min(limit, (config and get_max_positions(config)) or NO_LIMIT))

    role: Literal["policy", "reward"] = saved.meta.get("role", "reward" if is_classifier(config) else "policy")
    recipe = Recipe(algorithm="evaluate", model=section, data=data)
    directory = RunDirectory(get_results_folder(path, home))
    prompting = _read_source_run(Path(path))
    return EvaluatedRun(directory, recipe, role, template or "auto", tokenizer, saved, prompting, is_run=False)


def _read_source_run(path: Path) -> Prompting:
    """Return the record of the run from which a model was merged or exported, if that run is still there."""
    with suppress(OSError, ValueError, LookupError, FairleadError):
        if path.suffix == ".gguf":
            exported = json.loads(path.with_name("export.json").read_bytes())
            path = Path(exported["model"]) if path.name in exported["files"] else path
        if (path / "merge.json").is_file():
            merged = json.loads((path / "merge.json").read_bytes())
            path = Path(resolve_recipe_path(path, (merged["adapters"] or [merged["base"]])[-1]["path"]))

        directory = RunDirectory(get_run_folder(path))
        # Resolving the recipe of a custom algorithm would import it.
        if directory.recipe.is_file() and directory.read_recipe()["algorithm"] in REGISTRY:
            return Prompting.read(directory, resolve(directory.recipe).recipe, imports_code=False)
    return Prompting()


def supports_template(tokenizer: Any, template: str) -> bool:
    """Return whether the tokenizer has its own chat template, or else every special token of a named one."""
    if template == "chat":
        return bool(tokenizer.chat_template)
    return template in TEMPLATES and set(TEMPLATES[template].marks) <= set(tokenizer.get_vocab())


def write_origin(run: EvaluatedRun) -> None:
    """Write a manifest that identifies the evaluated model, unless it is a run and already has one."""
    if not run.is_run:
        manifest = {
            "format_version": FORMAT_VERSION,
            "name": run.name,
            "model": identify_model(run.path),
            "created": format_now(),
        }
        run.directory.write_json("manifest.json", {**manifest, "versions": read_versions()})


def load_policy(run: EvaluatedRun, device: torch.device) -> Models:
    """Load a run as it was trained. The model that a QLoRA run started from is quantised as it was in that run."""
    section = run.recipe.model if not run.is_run and run.recipe.model.quantize else None
    return policy.load_policy(run.path, device=device, section=section).models


def get_starting_model(run: EvaluatedRun) -> str | None:
    """Return the model that a run started from, or None if it started from random weights or an in-memory model."""
    path = run.recipe.model.path
    return identify_model(resolve_recipe_path(run.place, path)) if run.is_run and path is not None else None


def find_common_starting_model(runs: Sequence[EvaluatedRun]) -> str | None:
    """Return the model that all runs descend from, following chains among them, or None if there is no single one."""
    parents = {identify_model(run.path): get_starting_model(run) for run in runs}
    roots = {start for start in parents.values() if start is not None and parents.get(start) is None}
    return roots.pop() if len(roots) == 1 else None

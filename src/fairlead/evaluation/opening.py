"""Opens finished runs and other models for evaluation, and finds the model that a run started from."""

from __future__ import annotations

import os
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Literal

import torch

from fairlead.config import DataSection, ModelSection, Recipe
from fairlead.data.rendering.templates import TEMPLATES
from fairlead.errors import ConfigError, RunError
from fairlead.evaluation.responses import EvaluatedRun
from fairlead.models.architecture import get_max_positions, is_classifier
from fairlead.models.loading.load import load_recipe_tokenizer, load_tokenizer, read_meta, resolve_folder
from fairlead.models.loading.pretrained import read_config
from fairlead.models.roles import Models
from fairlead.results.tracking import RunDirectory
from fairlead.results.tracking.results import get_results_folder, get_run_folder, identify_model, resolve_recipe_path
from fairlead.rollout import policy
from fairlead.run.loading.manifest import FORMAT_VERSION, format_now, read_versions
from fairlead.run.settings.resolve import resolve

NO_LENGTH_LIMIT = 2**20
"""The context length of a model that has no limit on its positions."""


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
    meta = read_meta(directory.model)
    template = meta.get("template", recipe.data.template)
    tokenizer = load_tokenizer(str(directory.model))
    return EvaluatedRun(directory, recipe, meta.get("role", "policy"), template, tokenizer, str(directory.path))


def open_model(path: Path | str, beside: Sequence[EvaluatedRun] = (), home: Path | str | None = None) -> EvaluatedRun:
    """Open a finished run, or any other model by its folder, file or Hub ID.

    A model that is not a run gets the length limit of the runs in ``beside``, and their template if it has none. If
    they started from it, it is also quantised and prompted as it was in training. Its results go to its own folder
    under ``home``. Raises RunError or ModelError if it cannot be opened.
    """
    if _is_run(path):
        return _open_run(path)
    path = str(path)
    folder = resolve_folder(path)
    meta = read_meta(folder)
    descendants = [run.recipe for run in beside if get_starting_model(run) == identify_model(path)]
    quantised = next((recipe.model for recipe in descendants if recipe.model.quantize), None)
    precision = {} if quantised is None else quantised.model_dump(include={"dtype", "adapter", "quantize"})
    section = ModelSection(path=path, **precision)
    tokenizer, template = load_recipe_tokenizer(section, ())
    if template is None and not tokenizer.chat_template:
        template = next((run.template for run in beside if _supports_template(tokenizer, run.template)), "plain")
    is_adapter = folder is not None and (folder / "adapter_config.json").is_file()
    config = None
    if not is_adapter:
        config = read_config(path if folder is None else str(folder))
    limits = [run.recipe.data for run in beside]
    data = DataSection(
        chat_template_kwargs=descendants[0].data.chat_template_kwargs if descendants and template is None else {},
        max_length=min(
            max((limit.max_length for limit in limits), default=NO_LENGTH_LIMIT),
            (config and get_max_positions(config)) or NO_LENGTH_LIMIT,
        ),
    )
    role: Literal["policy", "reward"] = meta.get("role", "reward" if is_classifier(config) else "policy")
    recipe = Recipe(algorithm="evaluate", model=section, data=data)
    return EvaluatedRun(
        RunDirectory(get_results_folder(path, home)), recipe, role, template or "auto", tokenizer, path, is_run=False
    )


def _supports_template(tokenizer: Any, template: str) -> bool:
    """Return whether every special token of a named template is in the tokenizer's vocabulary."""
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

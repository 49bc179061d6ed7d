"""Writes a run's manifest.json: the hashes of its inputs, library versions, hardware and record counts."""

from __future__ import annotations

import contextlib
import hashlib
import platform
import warnings
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import asdict
from datetime import UTC, datetime
from importlib.metadata import PackageNotFoundError, version
from itertools import chain
from types import MappingProxyType
from typing import Any

import numpy as np
import torch

from fairlead import __version__
from fairlead.algorithms import find
from fairlead.algorithms.shared.context import RunContext
from fairlead.config import Recipe
from fairlead.config.resolve import Choices
from fairlead.data.sources import get_revision, has_revisions
from fairlead.data.splitting.history import read_history
from fairlead.errors import RunError
from fairlead.images.processor import SIZE_KEY
from fairlead.models.fast.fast_paths import FastPaths
from fairlead.models.twin import make_twin
from fairlead.ops.matmul_precision import get_matmul_precision
from fairlead.ops.onednn import cpu_name
from fairlead.results.tracking import RunDirectory
from fairlead.results.tracking.run_directory import IN_MEMORY
from fairlead.results.tracking.upgrade import LOADER_VERSION
from fairlead.rollout.rewards import model_paths
from fairlead.rollout.rewards.loaded import LoadedReward
from fairlead.rollout.rewards.settings import sources
from fairlead.run.inputs.data import PythonInputs
from fairlead.run.inputs.environment_rows import MIN_PROBLEMS
from fairlead.run.settings.code_hashes import hash_code
from fairlead.run.settings.input_hashes import (
    Entry,
    identify_input,
    identify_named_inputs,
    list_changed_inputs,
    list_edited_functions,
)
from fairlead.training.budget import TokenBudget
from fairlead.types import Algorithm, Progress
from fairlead.utils import devices

FORMAT_VERSION = 1


def fingerprint_inputs(
    recipe: Recipe, given: PythonInputs, begun: Mapping[str, Entry] = MappingProxyType({})
) -> dict[str, Entry]:
    """Return the hash of each file, folder, function and loaded model that the run reads, by setting.

    Hub data sets and studio labels get a revision instead. ``begun`` is the `inputs` of an existing manifest, whose
    revisions are kept.
    """
    entries: dict[str, Entry] = {}
    inputs = find(recipe.algorithm).inputs(recipe.settings)
    locations = {
        "data.path": recipe.data.path if given.data is None else None,
        "data.eval_path": recipe.data.eval_path if given.eval_data is None else None,
        "train.retention_prompts": recipe.train.retention_prompts,
        "model.path": recipe.model.path,
        "model.tokenizer": recipe.model.tokenizer,
        **{key: reward if isinstance(reward, str) else model_paths(reward) for key, reward in inputs.rewards.items()},
        **inputs.models,
    }
    for key, location in locations.items():
        for name in (location,) if isinstance(location, str) else location or ():
            setting = key if isinstance(location, str) else f"{key}: {name}"
            if key.startswith("data.") and has_revisions(name):
                if revision := begun.get(setting, {}).get("revision") or get_revision(name):
                    entries[setting] = {"path": name, "revision": revision}
            elif entry := identify_input(name):
                entries[setting] = entry

    settings = recipe.model_dump(mode="json")
    if recipe.settings is not None:
        settings[recipe.algorithm] = recipe.settings.model_dump(mode="json")
    replaced = {"path": given.data, "eval_path": given.eval_data}
    settings["data"] |= {name: None for name, rows in replaced.items() if rows is not None}
    entries |= identify_named_inputs(settings, known=[entry["path"] for entry in entries.values()])
    if given.model is not None:
        entries["model"] = {"path": IN_MEMORY, "sha256": given.model_sha256 or hash_weights(view_base(given))}
    # Recording these also keeps a resumed run from falling back to the recipe's values.
    for name, value in given.objects.items():
        entries[name] = {"path": IN_MEMORY, "source": hash_code(value)}
    if weights := _hash_reward_models(given.objects.get("reward")):
        entries["reward"]["sha256"] = weights
    if given.tokenizer is not None and given.model is None:
        entries["tokenizer"] = {"path": IN_MEMORY}
    return entries


def _hash_reward_models(reward: Any) -> str | None:
    """Hash the loaded models of a reward, except one whose weights are offloaded and cannot be read."""
    parts = [getattr(source, "function", source) for source in sources(reward)]
    models = [part.model for part in parts if isinstance(part, LoadedReward)]
    hashes = [hash_weights(model) for model in models if not any(weight.is_meta for weight in model.parameters())]
    return hashlib.sha256("".join(hashes).encode()).hexdigest() if hashes else None


def view_base(given: PythonInputs) -> Any:
    """Return the given model without the layers of its adapter."""
    if given.peft_model is None:
        return given.model
    with warnings.catch_warnings(action="ignore"):  # peft's warnings are about saving the result.
        return make_twin(given.peft_model).unload()


def hash_weights(model: torch.nn.Module) -> str:
    digest = hashlib.sha256()
    for name, tensor in model.state_dict().items():
        digest.update(name.encode())
        digest.update(tensor.detach().cpu().contiguous().view(-1).view(torch.uint8).numpy().data)
    return digest.hexdigest()


def get_revisions(inputs: Mapping[str, Mapping[str, str]]) -> dict[str, str]:
    """Return the revision of each data set that has one, by the data set's name."""
    return {entry["path"]: entry["revision"] for entry in inputs.values() if "revision" in entry}


def require_same_inputs(directory: RunDirectory, inputs: Mapping[str, Any]) -> None:
    """Raise RunError if an input has changed since the run in this directory was started."""
    original = directory.read_manifest().get("inputs", {})
    if changed := list_changed_inputs(original, inputs):
        raise RunError(
            f"{directory.path} was started with different content of {', '.join(changed)}",
            hint="restore the old content, or start a new run under another run.name",
        )


def require_objects(directory: RunDirectory, available: Collection[str] = ()) -> None:
    """Raise RunError if the run was started with Python objects other than the ``available`` ones."""
    original = directory.read_manifest().get("inputs", {})
    if names := [name for name, entry in original.items() if entry.get("path") == IN_MEMORY and name not in available]:
        raise RunError(
            f"{directory.path} was given Python objects for {' and '.join(names)}, and cannot continue without them",
            hint="repeat the call of fairlead.train with the same arguments",
        )


def list_edits(manifest: Mapping[str, Any], inputs: Mapping[str, Entry]) -> list[str]:
    """Return the functions whose code has changed at any time since the run began."""
    return sorted({*manifest.get("edited", ()), *list_edited_functions(manifest.get("inputs", {}), inputs)})


def count_seen_heldout(stage: RunContext) -> int:
    """Return the number of held-out prompts that the run trains on, or that an earlier run has trained on."""
    if not stage.eval_records or (stage.has_environment and len(set(stage.identify(stage.records))) < MIN_PROBLEMS):
        return 0  # Such an environment makes a new problem from each of its few rows.
    trained, heldout = np.split(stage.identify(chain(stage.records, stage.eval_records)), [len(stage.records)])
    seen = np.concatenate([trained, read_history(stage.recipe.model.path).trained])
    return len(np.intersect1d(heldout, seen))


def format_now() -> str:
    return datetime.now(UTC).isoformat(timespec="seconds")


def write_manifest(
    directory: RunDirectory,
    stage: RunContext,
    algorithm: Algorithm[Any],
    inputs: dict[str, Any],
    notes: Sequence[str],
    *,
    steps: int,
    choices: Choices,
    heldout_hashes: Sequence[str],
    objective: Sequence[str] = (),
) -> None:
    """Write manifest.json. A resumed run keeps what was settled at its start, and its earlier fast-path decisions."""
    require_same_inputs(directory, inputs)
    require_objects(directory, inputs)
    previous = directory.read_manifest()
    image_size = stage.renderer.tokenizer.init_kwargs.get(SIZE_KEY)
    directory.write_json(
        "manifest.json",
        {
            "format_version": FORMAT_VERSION,
            "algorithm": algorithm.name,
            "name": directory.path.name,
            "created": previous.get("created") or format_now(),
            **{name: previous[name] for name in ("parent", "layout", "audits_labels") if name in previous},
            **({"upgrade": previous["upgrade"] | {"is_announced": True}} if "upgrade" in previous else {}),
            **({"caller": "trl"} if stage.is_trl_script else {}),
            "seed": stage.recipe.seed,
            "chosen": previous.get("chosen") if previous else choices,
            "steps": steps,
            "objective": list(objective),
            "versions": read_versions(),
            "hardware": {
                "device": str(stage.models.device),
                "processor": devices.get_name(stage.models.device) or cpu_name(),
                "dtype": str(stage.models.causal.dtype).removeprefix("torch."),
                "threads": torch.get_num_threads(),
                "matmul_precision": get_matmul_precision(),
            },
            "inputs": inputs,
            **({"edited": edited} if (edited := list_edits(previous, inputs)) else {}),
            "data": stage.counts,
            "template": stage.renderer.template,
            "context_length": stage.context_length,
            **({"image_size": image_size} if image_size else {}),
            "parameters": stage.models.parameter_counts(),
            "micro_batch_tokens": stage.budget.tokens,
            "recovery": stage.recovery.state_dict(),
            "batch_limits": stage.models.batch_limits.state_dict(),
            "loader_version": LOADER_VERSION,
            "fast_paths": _merge_fast_paths(previous, stage.models.fast_paths),
            "notes": list(notes),
            **({"doubts": list(map(asdict, stage.doubts))} if stage.doubts else {}),
            "guards_heldout": previous.get("guards_heldout", not previous),
            "interleaves_labels": previous.get("interleaves_labels", not previous),
            **({"num_compared": stage.feedback.num_models} if stage.feedback else {}),
            **({"judged_by": stage.feedback.judged_by} if stage.feedback else {}),
            "seen_heldout": count_seen_heldout(stage),
            "heldout_prompts": previous.get("heldout_prompts", list(heldout_hashes)),
        },
    )


def _merge_fast_paths(manifest: Mapping[str, Any], paths: FastPaths) -> dict[str, Any]:
    """Add this process's decisions to the manifest's. A resumed run may never need a path that it used earlier."""
    return dict(sorted((manifest.get("fast_paths", {}) | paths.as_dict()).items()))


def restore_threads(directory: RunDirectory, say: Callable[[str], None]) -> None:
    """Restore the number of CPU threads that an unfinished run started with, because rounding depends on it."""
    if not directory.manifest.is_file():
        return
    threads = directory.read_json("manifest.json")["hardware"]["threads"]
    current = torch.get_num_threads()
    if threads != current:
        torch.set_num_threads(threads)
        say(f"{directory.path} was started with {threads} CPU threads and resumes with that number, not {current}")


def describe_upgrade(manifest: Mapping[str, Any]) -> list[str]:
    """Return one notice if another version has trained a resumed run, with all that the run continues without."""
    previous = manifest.get("versions", {}).get("fairlead")
    sentences: list[str] = []
    if previous not in (None, __version__):
        sentences.append(
            f"This run was last trained with Fairlead {previous}. Version {__version__} continues it with its stored "
            "settings and state, but the results may differ."
        )

    if (upgrade := manifest.get("upgrade")) and not upgrade["is_announced"]:
        if upgrade["removed"]:
            sentences.append(f"The run continues without what no longer exists: {'; '.join(upgrade['removed'])}.")
        if "split" in upgrade["unchecked"]:
            sentences.append(
                "It did not store which prompts it held out. They are the same, unless its rows have images or come "
                "from an annotation tool, which are now read differently."
            )
        if "rows" in upgrade["unchecked"]:
            sentences.append("The rows that were passed from Python cannot be compared with those that it began with.")
    return [" ".join(sentences)] if sentences else []


class BudgetNote:
    """An observer that adds a note to the manifest whenever memory has run out. ``describe`` names the remedies."""

    def __init__(self, directory: RunDirectory, budget: TokenBudget, describe: Callable[[], str] | None = None) -> None:
        self._directory = directory
        self._describe = describe or (lambda: f"forward passes of {budget.tokens} tokens")
        self._recorded = self._describe()

    def after_step(self, progress: Progress) -> None:
        if self._describe() == self._recorded:
            return
        self._recorded = self._describe()
        manifest = self._directory.read_json("manifest.json")
        note = f"out of memory in step {progress.step}: continuing with {self._recorded}"
        self._directory.write_json("manifest.json", {**manifest, "notes": [*manifest["notes"], note]})

    def close(self) -> None: ...


class FastPathRecorder:
    """An observer that adds later decisions about fast paths to the manifest, such as the choice of sampler."""

    def __init__(self, directory: RunDirectory, paths: FastPaths) -> None:
        self._directory = directory
        self._paths = paths
        self._recorded = paths.as_dict()

    def after_step(self, progress: Progress) -> None:
        if self._recorded != self._paths.as_dict():
            self._recorded = self._paths.as_dict()
            manifest = self._directory.read_json("manifest.json")
            decisions = _merge_fast_paths(manifest, self._paths)
            self._directory.write_json("manifest.json", {**manifest, "fast_paths": decisions})

    def close(self) -> None: ...


def read_versions() -> dict[str, str]:
    """Return the versions of Python and of the main libraries."""
    installed = {"python": platform.python_version(), "fairlead": __version__}
    for name in ("torch", "transformers", "peft", "datasets", "tokenizers", "safetensors"):
        with contextlib.suppress(PackageNotFoundError):
            installed[name] = version(name)
    return installed

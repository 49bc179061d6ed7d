"""Lets an interrupted call of `train` resume with the same model object, although that call has changed the model.

The state is kept in attributes of the model, so that it lives exactly as long as the object.
"""

from __future__ import annotations

import hashlib
import json
import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, fields, is_dataclass
from itertools import chain
from pathlib import Path
from typing import Any

import torch
from safetensors import SafetensorError, safe_open
from safetensors.torch import save_file

from fairlead import messages
from fairlead.algorithms.shared.context import RunContext
from fairlead.errors import RunError
from fairlead.files import move
from fairlead.models.lora.adapters import remove_adapters
from fairlead.models.roles import Models
from fairlead.run.data import IN_MEMORY, PythonInputs
from fairlead.run.images import fingerprint_images, list_images

INITIAL_WEIGHTS = ".initial.safetensors"
"""The weights before full fine-tuning, from which a resumed run rebuilds its reference. Removed when the run ends."""
_UNFINISHED = "_fairlead_unfinished_run"
_FINISHED = "_fairlead_finished_run"


@dataclass(frozen=True, slots=True)
class UnfinishedRun:
    path: Path
    sha256: str
    """The hash of the model before training."""
    peft_model: Any
    """The wrapper that can remove the run's adapter from the model, or None in full fine-tuning."""


def remember_start(model: Any, models: Models, path: Path, sha256: str) -> None:
    """Record what `restore_start` needs in order to undo this run's changes to the model."""
    if not models.is_peft:
        trainable = {name: p.detach().contiguous() for name, p in model.named_parameters() if p.requires_grad}
        temporary = path / f"{INITIAL_WEIGHTS}.tmp"
        try:
            save_file(trainable, temporary)
            move(temporary, path / INITIAL_WEIGHTS)
        except (OSError, SafetensorError) as error:
            raise RunError(
                f"cannot save the initial weights in {path}: {error}",
                hint="free some disk space, or pass the model's path instead of a loaded model",
            ) from error
        finally:
            temporary.unlink(missing_ok=True)
    vars(model)[_UNFINISHED] = UnfinishedRun(path.resolve(), sha256, models.network if models.is_peft else None)


def get_unfinished(model: Any) -> UnfinishedRun | None:
    return vars(model).get(_UNFINISHED)


def get_finished(model: Any) -> Path | None:
    """Return the directory of the finished run that last trained this model object, or the base inside it."""
    return getattr(model, _FINISHED, None)


@torch.no_grad()
def restore_start(model: Any, path: Path) -> str | None:
    """Undo an unfinished run's changes to the model. Return its initial hash if that run is the one at ``path``."""
    if (run := get_unfinished(model)) is None:
        return None
    is_same_run = run.path == path.resolve()
    initial = run.path / INITIAL_WEIGHTS
    model.zero_grad()
    if run.peft_model is not None:
        if hasattr(model, "peft_config"):  # The adapter is in the run's checkpoint, so nothing is lost.
            for parameter in remove_adapters(run.peft_model).parameters():
                parameter.requires_grad_(parameter.is_floating_point())
    elif initial.is_file():
        with safe_open(initial, "pt") as file:
            for name in list(file.keys()):
                model.get_parameter(name).copy_(file.get_tensor(name))
    else:  # The run failed before its first step, or the user deleted it.
        return None
    if not is_same_run and run.path.exists():
        messages.log(f"the model is reset to its state before the unfinished run {run.path}")
    return run.sha256 if is_same_run else None


def mark_finished(model: Any, path: Path) -> None:
    """Replace the record of `remember_start` by the path of the finished run."""
    vars(model).pop(_UNFINISHED, None)
    vars(model)[_FINISHED] = path
    (path / INITIAL_WEIGHTS).unlink(missing_ok=True)


def fingerprint_rows(stage: RunContext, inputs: PythonInputs) -> dict[str, dict[str, str]]:
    """Return the manifest's entries for the data that were passed as objects, and for images."""
    entries: dict[str, dict[str, str]] = {}
    if stage.models.images is not None:
        entries |= fingerprint_images(list_images(chain(stage.records, stage.eval_records)))
    for name, split in inputs.splits.items():
        entries["data" if name == "train" else "eval_data"] = _fingerprint(chain(split.records, split.trees))
    if inputs.data is not None:
        is_split = inputs.eval_data is None and stage.recipe.data.eval_path is None
        entries["data"] = _fingerprint(chain(stage.records, stage.eval_records if is_split else ()))
    if inputs.eval_data is not None:
        entries["eval_data"] = _fingerprint(stage.eval_records)
    return entries


def _fingerprint(records: Iterable[Any]) -> dict[str, str]:
    digest = hashlib.sha256()
    for record in records:
        digest.update(json.dumps(record, default=_to_json, skipkeys=True).encode())
    return {"path": IN_MEMORY, "sha256": digest.hexdigest()}


def _to_json(value: Any) -> Any:
    """Convert a value to something that is the same in every process, and after a record type gains a field."""
    if is_dataclass(value):
        items = ((field, getattr(value, field.name)) for field in fields(value) if field.repr)
        return {field.name: item for field, item in items if repr(item) != repr(field.default)}
    if isinstance(value, Mapping):
        return dict(value)
    if isinstance(value, set | frozenset):
        return sorted(map(repr, value))
    return value.tolist() if hasattr(value, "tolist") else re.sub(r" at 0x\w+", "", repr(value))

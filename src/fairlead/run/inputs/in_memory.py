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
from typing import TYPE_CHECKING, Any

import torch
from safetensors import SafetensorError, safe_open
from safetensors.torch import save_file

from fairlead.algorithms.shared.context import RunContext
from fairlead.data.rendering.jinja import with_system_prompt
from fairlead.errors import RunError
from fairlead.models.lora.given import GivenAdapter
from fairlead.models.roles import Models
from fairlead.results.tracking.run_directory import IN_MEMORY
from fairlead.run.inputs.data import PythonInputs
from fairlead.run.inputs.images import fingerprint_images, list_images
from fairlead.utils import messages
from fairlead.utils.files import move

if TYPE_CHECKING:
    from transformers import PreTrainedModel

INITIAL_WEIGHTS = ".initial.safetensors"
"""The weights before full fine-tuning, from which a resumed run rebuilds its reference. Removed when the run ends."""
PRESENT_WEIGHTS = ".writing-interrupted.safetensors"
_UNFINISHED = "_fairlead_unfinished_run"
_FINISHED = "_fairlead_finished_run"


@dataclass(frozen=True, slots=True)
class UnfinishedRun:
    """The state of a model before a run began to train it."""

    path: Path
    sha256: str
    """The hash of the model before training."""
    peft_model: bool
    """Whether the run trains an adapter, and so leaves the other weights as they are."""
    adapter: GivenAdapter | None = None
    """The adapter that the model had."""

    @property
    def can_restore(self) -> bool:
        """The initial weights are gone if the run has finished, has failed before its first step, or was deleted."""
        return self.peft_model or (self.path / INITIAL_WEIGHTS).is_file()


def remember_start(
    model: PreTrainedModel, models: Models, path: Path, sha256: str, adapter: GivenAdapter | None = None
) -> None:
    """Record what a later call needs in order to begin where this run begins."""
    if not models.is_peft:
        _save_trainable(model, path / INITIAL_WEIGHTS)
    vars(model)[_UNFINISHED] = UnfinishedRun(path.resolve(), sha256, models.is_peft, adapter)


def _save_trainable(model: PreTrainedModel, path: Path) -> None:
    trainable = {name: p.detach().contiguous() for name, p in model.named_parameters() if p.requires_grad}
    temporary = path.with_suffix(".tmp")
    try:
        save_file(trainable, temporary)
        move(temporary, path)
    except (OSError, SafetensorError) as error:
        raise RunError(
            f"cannot save the initial weights in {path.parent}: {error}",
            hint="free some disk space, or pass the model's path instead of a loaded model",
        ) from error
    finally:
        temporary.unlink(missing_ok=True)


@torch.no_grad()
def _load_trainable(model: PreTrainedModel, path: Path) -> None:
    with safe_open(path, "pt") as file:
        for name in list(file.keys()):
            model.get_parameter(name).copy_(file.get_tensor(name))


def get_unfinished(model: PreTrainedModel) -> UnfinishedRun | None:
    return getattr(model, _UNFINISHED, None)


def find_start(model: PreTrainedModel, path: Path) -> UnfinishedRun | None:
    """Return the state before the run at ``path``, if that run was the last to train the model."""
    run = get_unfinished(model) or getattr(model, _FINISHED, None)
    return run if run is not None and run.path == path.resolve() and run.can_restore else None


def restore_start(model: PreTrainedModel, path: Path) -> str | None:
    """Undo an unfinished run's changes to the base model. Return its initial hash if that run is at ``path``."""
    run = get_unfinished(model)
    if run is None or not run.can_restore:
        return None
    if not run.peft_model:
        _load_trainable(model, run.path / INITIAL_WEIGHTS)
    is_same_run = run.path == path.resolve()
    if not is_same_run and run.path.exists():
        messages.log(f"the model is reset to its state before the unfinished run {run.path}")
    return run.sha256 if is_same_run else None


class ModelReset:
    """A context that gives a model its initial weights, and takes that back if the run fails before `confirm`."""

    def __init__(self, inputs: PythonInputs, path: Path) -> None:
        self._model = inputs.model
        self._path = path
        self._earlier = get_unfinished(inputs.model) if inputs.model is not None and inputs.resets_model else None
        self._backup = path / PRESENT_WEIGHTS

    def __enter__(self) -> ModelReset:
        if self._model is not None and self._earlier is not None:
            if not self._earlier.peft_model:
                _save_trainable(self._model, self._backup)
            try:
                restore_start(self._model, self._path)
            except BaseException:
                self.__exit__()
                raise
        return self

    def confirm(self) -> None:
        self._backup.unlink(missing_ok=True)

    def __exit__(self, *_: object) -> None:
        if self._model is not None and self._earlier is not None and self._backup.is_file():
            _load_trainable(self._model, self._backup)
            vars(self._model)[_UNFINISHED] = self._earlier
            self._backup.unlink()


def mark_finished(model: PreTrainedModel, path: Path) -> None:
    """Record that later runs continue from the model's present weights."""
    vars(model)[_FINISHED] = vars(model).pop(_UNFINISHED, None)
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


def fingerprint_tokenizer(tokenizer: Any) -> dict[str, dict[str, str]]:
    """Return the manifest's entry for a tokenizer object. Call this after the run has added its own tokens."""
    if tokenizer is None:
        return {}
    template = tokenizer.chat_template
    if isinstance(template, str):
        template = with_system_prompt(template, "")  # The run may have removed a saved system prompt.
    entry = _fingerprint([sorted(tokenizer.get_vocab().items()), template])
    return {"tokenizer_content": entry | {"path": "its vocabulary or chat template"}}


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

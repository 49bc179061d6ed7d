"""Saves a trainer's model with its tokenizer and its card, and uploads them."""

from __future__ import annotations

import shutil
import threading
import warnings
from collections.abc import Sequence
from contextlib import AbstractContextManager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from torch.distributed.tensor import DTensor

from fairlead.errors import FairleadError, ModelError, RunError
from fairlead.models.architecture import is_multimodal
from fairlead.models.saving.card import README, write_card
from fairlead.models.saving.files import copy_processor_files
from fairlead.models.saving.push import open_repository, require_public_base
from fairlead.utils import messages

CARD_FIELDS = {"tags": "tags", "language": "language", "license": "license", "finetuned_from": "base_model"}
CARD_FIELDS |= {"model_name": "model_name", **dict.fromkeys(("dataset", "dataset_tags", "dataset_name"), "datasets")}
"""The entry of a card's metadata for each argument of `create_model_card`."""


def write_model(trainer: Any, folder: Path) -> None:
    model = trainer.model
    finished = None if trainer.result is None else trainer.result.path / "model"
    can_gather = "save_pretrained" in vars(model)  # See `UserModel.allow_saving`.
    if can_gather or not any(isinstance(each, DTensor) for each in model.parameters()):
        with warnings.catch_warnings():
            warnings.filterwarnings("ignore", "Setting `save_embedding_layers` to `True`")
            model.save_pretrained(folder)
    elif finished is not None:
        shutil.copytree(finished, folder, dirs_exist_ok=True)
    else:
        raise RunError(
            "this process has only its shards of the model, and the run has not finished",
            hint=f"use the newest checkpoint folder in {trainer.args.output_dir}, or resume the run",
        )
    trainer.processing_class.save_pretrained(folder)
    if is_multimodal(model.config):
        copy_processor_files(str(finished or model.name_or_path), folder)
    write_model_card(trainer, folder)


def write_model_card(trainer: Any, folder: Path) -> None:
    """Write the card of the trainer's latest run, with the metadata that the user has given."""
    from huggingface_hub import ModelCard

    folder.mkdir(parents=True, exist_ok=True)
    if trainer.result is None:
        write_card(folder, trainer.run_path)
    else:
        shutil.copy(trainer.result.path / "model" / README, folder)

    card = ModelCard.load(folder / README)
    tags = [*(card.data.get("tags") or ()), *(trainer.model.model_tags or ())]
    for name, value in trainer.card_options.items():
        if name == "tags":
            tags += [value] if isinstance(value, str) else value
        elif not (isinstance(value, str) and name != "model_name" and Path(value).exists()):  # The Hub refuses paths.
            card.data[CARD_FIELDS[name]] = value
    card.data["tags"] = list(dict.fromkeys(tags))
    card.save(folder / README)


def open_hub_repository(trainer: Any, token: str | None = None) -> AbstractContextManager[tuple[Any, str]]:
    args = trainer.args
    folder = Path(args.output_dir)
    name = trainer.hub_model_id or args.hub_model_id or folder.resolve().name
    return open_repository(folder, name, private=args.hub_private_repo, token=token or args.hub_token)


def upload_model(trainer: Any, message: str, token: str | None, revision: str | None) -> str:
    """Save the model in `output_dir`, upload only its files, and return the repository's URL."""
    output = Path(trainer.args.output_dir)
    output.mkdir(parents=True, exist_ok=True)
    with TemporaryDirectory(dir=output, prefix=".uploading-") as temporary:
        folder = Path(temporary)
        write_model(trainer, folder)
        try:
            require_public_base(folder)
        except ModelError:  # It is uploaded anyway, because this machine may be about to be deleted.
            messages.warn("warning: the uploaded adapter needs a base model that is only on this machine")
        try:
            return _upload_folder(trainer, folder, message, token, revision)
        finally:
            for file in list(filter(Path.is_file, folder.rglob("*"))):
                target = output / file.relative_to(folder)
                target.parent.mkdir(parents=True, exist_ok=True)
                file.replace(target)


def _upload_folder(
    trainer: Any,
    folder: Path,
    message: str,
    token: str | None = None,
    revision: str | None = None,
    skipped: Sequence[str] = (),
) -> str:
    with open_hub_repository(trainer, token) as (api, name):
        branch = revision or trainer.args.hub_revision
        api.upload_folder(
            repo_id=name, folder_path=folder, commit_message=message, revision=branch, ignore_patterns=list(skipped)
        )
    trainer.hub_model_id = name
    return f"{api.endpoint}/{name}"


class BackgroundUpload:
    """Uploads one folder at a time while training continues. A folder that arrives in the meantime is skipped."""

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self._thread: threading.Thread | None = None
        self._folder: Path | None = None

    def start(self, folder: Path, message: str, skipped: Sequence[str]) -> None:
        def upload() -> None:
            try:
                _upload_folder(self._trainer, folder, message, skipped=skipped)
            except FairleadError as error:
                messages.warn(f"warning: {error.message}; training continues")
            finally:
                self._folder = None

        if self._folder is None:
            self._folder = folder
            self._thread = threading.Thread(target=upload)
            self._thread.start()

    def is_reading(self, folder: Path) -> bool:
        return folder == self._folder

    def wait(self) -> None:
        if self._thread is not None:
            self._thread.join()

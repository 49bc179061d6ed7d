"""Stores an adapter's base model in the run directory if no folder or Hub repository has its weights.

That is the case for a model that was changed in memory, built from scratch, or given more embeddings. Otherwise the
saved adapter would refer to other weights than those it was trained on.
"""

from __future__ import annotations

import shutil
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

import torch
from safetensors import SafetensorError
from torch import Tensor

from fairlead.errors import RunError, describe_error
from fairlead.models.loading.folders import read_base_config
from fairlead.models.loading.load import Base
from fairlead.models.loading.stored_weights import StoredWeights
from fairlead.models.loading.tensors import Tensors
from fairlead.models.loading.weights_hash import find_weights_folder
from fairlead.models.lora.targets import get_embeddings
from fairlead.models.saving.files import copy_processor_files, finish_files, without_generation_config
from fairlead.utils.files import move

if TYPE_CHECKING:
    from transformers import PreTrainedModel

FOLDER_NAME = "base"
_HEADS = ("score.", "classifier.")
"""An adapter stores these itself."""
_SETTINGS = ("num_hidden_layers", "rope_parameters", "sliding_window", "vocab_size")
"""The settings that users override when they load a model, and that change its outputs."""


def keep_base(base: Base, run: Path, *, is_main_process: bool) -> Base:
    """Save the base model in ``run`` if it has no identical source, and return it with that folder as its origin."""
    folder = (run / FOLDER_NAME).absolute()
    if not folder.is_dir():
        reason = _find_difference(base)
        if reason is None:
            return base
        if is_main_process:
            _save_base(base, folder)
        base = replace(base, notes=(*base.notes, f"the adapter's base model is saved in {folder}, because {reason}"))
    return replace(base, origin=str(folder))


def _find_difference(base: Base) -> str | None:
    """Return why an adapter cannot refer to the model's source, or None if it can."""
    model = base.model
    source = base.origin or base.model.name_or_path
    if base.origin is not None:
        has_grown = (
            model.config.get_text_config().vocab_size > read_base_config(source or "").get_text_config().vocab_size
        )
        return "it has more embeddings now" if has_grown else None
    try:
        folder = find_weights_folder(source) if source else None
        if folder is None:
            return "it was not loaded from a folder or from the Hub"
        changed = _list_changed_settings(model, folder)
        name = next(iter(changed), None) or _find_changed_weight(model, Tensors(folder))
    except Exception as error:  # Each family and file format fails in its own way, and a copy is always correct.
        return f"it cannot be compared with {source} ({describe_error(error)})"
    return name and f"its {name} is not that of {source}"


def is_only_resized(model: PreTrainedModel) -> bool:
    """Return whether a model differs from its source in its vocabulary size, and only in its embeddings."""
    with suppress(Exception):  # As above.
        folder = find_weights_folder(model.name_or_path or "")
        if folder is not None and _list_changed_settings(model, folder) == ["vocab_size"]:
            embeddings = [name for name, module in model.named_modules() if module in get_embeddings(model)]
            return _find_changed_weight(model, Tensors(folder), embeddings) is None
    return False


def _list_changed_settings(model: PreTrainedModel, folder: Path) -> list[str]:
    stored = read_base_config(str(folder)).get_text_config()
    loaded = model.config.get_text_config()
    return [name for name in _SETTINGS if getattr(stored, name, None) != getattr(loaded, name, None)]


def _find_changed_weight(model: PreTrainedModel, files: Tensors, skipped: Sequence[str] = ()) -> str | None:
    """Return the name of a parameter that differs from the checkpoint. One tensor is read at a time."""
    stored = StoredWeights(files, model)
    names = dict[int, list[str]]()
    for name, parameter in model.named_parameters(remove_duplicate=False):
        names.setdefault(id(parameter), []).append(name)
    for name, parameter in model.named_parameters():
        key = next((each for each in names[id(parameter)] if each in stored), None)
        if name in stored.fused:
            is_same = _are_same_experts(parameter, stored.fused[name], files)
        else:
            is_same = key is not None and _is_same(model, name, stored.read(key).to(parameter.device))
        if not is_same and not name.startswith((*_HEADS, *skipped)):
            return name
    return None


def _are_same_experts(parameter: Tensor, keys: Sequence[str], files: Tensors) -> bool:
    """Compare a tensor [experts, out, in] with the separate weights from which transformers fused it."""
    for expert, weight in enumerate(parameter):
        parts = [files.read(key) for key in sorted(keys) if f".experts.{expert}." in key]
        if not parts or not _is_rounded(weight, torch.cat(parts)):
            return False
    return True


def _is_same(model: PreTrainedModel, name: str, stored: Tensor) -> bool:
    parameter = model.get_parameter(name)
    if parameter.is_floating_point() or not stored.is_floating_point():
        return _is_rounded(parameter, stored)
    # bitsandbytes quantised the weight while loading it, so the stored one must give the same codes.
    from bitsandbytes import functional

    module = model.get_submodule(name.rpartition(".")[0])
    stored = (stored.T if getattr(module, "source_cls", type(None)).__name__ == "Conv1D" else stored).contiguous()
    if (state := getattr(parameter, "quant_state", None)) is None:
        return torch.equal(functional.int8_vectorwise_quant(stored.to(model.dtype).half())[0], parameter.data)
    codes, _ = functional.quantize_4bit(stored.to(state.dtype), blocksize=state.blocksize, quant_type=state.quant_type)
    return torch.equal(codes.flatten(), parameter.data.flatten())


def _is_rounded(weight: Tensor, stored: Tensor) -> bool:
    """Return whether the weight is the stored one, possibly after a conversion to half precision and back."""
    dtypes = (weight.dtype, torch.bfloat16, torch.float16) if weight.is_floating_point() else (weight.dtype,)
    return any(torch.equal(weight.data, stored.to(dtype).to(weight.device, weight.dtype)) for dtype in dtypes)


def _save_base(base: Base, folder: Path) -> None:
    model = base.model
    temporary = folder.with_name(f".writing-{FOLDER_NAME}")
    try:
        shutil.rmtree(temporary, ignore_errors=True)
        model.config.use_cache = True
        if getattr(model, "generation_config", None) is None:
            model.save_pretrained(temporary)
        else:
            with without_generation_config(model):
                model.save_pretrained(temporary)
            model.generation_config.to_json_file(temporary / "generation_config.json", use_diff=True)
        base.tokenizer.save_pretrained(temporary)
        if model.config.get_text_config() is not model.config:
            copy_processor_files(model.name_or_path or "", temporary)
        finish_files(temporary)
        move(temporary, folder)
    except (OSError, SafetensorError) as error:
        shutil.rmtree(temporary, ignore_errors=True)
        raise RunError(
            f"the adapter's base model cannot be saved in {folder}: {error}",
            hint="free some disk space, or save the model with save_pretrained and pass its folder",
        ) from error
    finally:
        model.config.use_cache = False

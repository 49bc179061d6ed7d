"""Saves a trained model in the standard transformers or peft format, so that it loads without Fairlead."""

from __future__ import annotations

import contextlib
import copy
import json
import shutil
from collections.abc import Sequence
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Any

import torch
from rich.filesize import decimal
from torch import Tensor

from fairlead.errors import ModelError, describe_error
from fairlead.images.processor import open_processor
from fairlead.models.architecture import (
    get_classifier_class,
    get_language_model_class,
    has_builtin_classifier,
    is_multimodal,
)
from fairlead.models.heads import build_label_config
from fairlead.models.loading.location import META
from fairlead.models.loading.weights_hash import weights_sha256
from fairlead.models.lora.adapters import save_adapter
from fairlead.models.roles import Models
from fairlead.models.saving.files import copy_processor_files, finish_files, without_generation_config

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase


def save_model(
    models: Models,
    folder: Path,
    *,
    template: str,
    chat_template: str | None = None,
    ends: Sequence[int] = (),
    eos: int | None = None,
    reads_reasoning: bool = False,
) -> None:
    """Save the trained role to ``folder``. The caller makes this atomic by renaming the folder afterwards.

    The result is a causal language model, a sequence classifier or a peft adapter. A reward model includes its score
    heads, and the value's own weights are saved in separate files.

    Args:
        template: the name of the template that the model was trained with.
        chat_template: that template in Jinja, for the saved tokenizer. If None, the tokenizer keeps its own.
        ends: the tokens that end a response. Generation also stops at the tokenizer's EOS token and at the model's
        previous end tokens.
        eos: an additional end token, which is listed first.
        reads_reasoning: whether a reward model was trained on responses with reasoning.
    """
    folder.mkdir(parents=True)
    causal = models.causal
    role = models.main
    score = models.heads["reward"].get_parameter("linear.weight") if role in models.heads else None
    if models.is_peft:
        save_adapter(models.network, role, folder, score=score)
    elif score is not None:
        build_classifier(models, score).save_pretrained(folder)
    else:
        causal.config.use_cache = True
        with contextlib.nullcontext() if models.is_encoder else without_generation_config(causal):
            causal.save_pretrained(folder)
    if is_multimodal(causal.config):
        copy_processor_files(causal.name_or_path or "", folder)
    if models.images is not None:
        open_processor(models.tokenizer).save(folder)
    if "value" in models.heads:
        _save_value(models, folder)
    ends = ends if eos is None else (eos, *ends)
    replace_template(models.tokenizer, chat_template).save_pretrained(folder)
    if role == "policy" and causal.generation_config is not None:
        _save_generation(models, folder, ends)
    meta: dict[str, Any] = {"template": template, "role": role}
    if reads_reasoning:
        meta["reads_reasoning"] = True
    if role == "reward" and models.reward_heads is not None:
        meta["heads"] = models.reward_heads.as_dict()
    if role == "reward" and not has_builtin_classifier(causal.config):
        meta["auto_class"] = None
    elif role == "policy" and is_multimodal(causal.config):
        meta["auto_class"] = get_language_model_class(causal.config).__name__
    if models.is_peft:
        meta["base"] = {
            "path": models.origin or causal.name_or_path or None,
            "sha256": models.origin and weights_sha256(models.origin),
            "quantize": models.quantize and models.quantize.model_dump(),
        }
    (folder / META).write_text(json.dumps(meta, indent=1) + "\n", "utf-8")
    finish_files(folder, end=next(iter(ends), None))


def check_saveable(models: Models, folder: Path) -> None:
    """Raise ModelError before training if the model could not be saved under ``folder`` or loaded again."""
    from transformers import AutoConfig

    causal = models.causal
    needed = sum(p.nbytes for p in (models.trainable.values() if models.is_peft else causal.parameters()))
    if needed > (free := shutil.disk_usage(folder).free):
        raise ModelError(
            f"the trained model needs {decimal(needed)}, but the disk of {folder} has only {decimal(free)} free",
            hint="free some space, or set run.directory to a folder on another disk",
        )
    try:
        config = _build_empty_classifier(models).config if models.main in models.heads else causal.config
        if not models.is_peft:
            with TemporaryDirectory() as temporary:
                config.save_pretrained(temporary)
                AutoConfig.from_pretrained(temporary, trust_remote_code=False)
    except Exception as error:
        raise ModelError(
            f"a {causal.config.model_type} {models.main} model could not be saved: {describe_error(error)}",
            hint="correct the model's config.json, or use a different model. Nothing was trained",
        ) from error


def replace_template(tokenizer: PreTrainedTokenizerBase, chat_template: str | None) -> Any:
    """Return the tokenizer with ``chat_template``. If it already has this template, its named templates are kept."""
    existing = tokenizer.chat_template
    if chat_template is None or chat_template in (existing.values() if isinstance(existing, dict) else (existing,)):
        return tokenizer
    tokenizer = copy.copy(tokenizer)
    tokenizer.chat_template = chat_template
    return tokenizer


def list_end_tokens(models: Models, ends: Sequence[int]) -> int | list[int]:
    """Return the `eos_token_id` of a generation config: ``ends``, the tokenizer's and the model's previous ones."""
    configured = models.causal.generation_config.eos_token_id
    if configured is None:
        previous_ends = []
    elif isinstance(configured, list):
        previous_ends = configured
    else:
        previous_ends = [configured]
    all_ends: list[Any] = list(dict.fromkeys([*ends, models.tokenizer.eos_token_id, *previous_ends]))
    return all_ends[0] if len(all_ends) == 1 else all_ends


def _save_generation(models: Models, folder: Path, ends: Sequence[int]) -> None:
    """Write generation_config.json with all end tokens, and otherwise with the starting model's settings.

    Validation is skipped, because transformers rejects some published configs, such as a temperature without
    sampling.
    """
    config = copy.deepcopy(models.causal.generation_config)
    config.eos_token_id = list_end_tokens(models, ends)
    config.to_json_file(folder / "generation_config.json", use_diff=True)


def _save_value(models: Models, folder: Path) -> None:
    """Save the value head, and the value's own adapter or layers in ``value/``."""
    from safetensors.torch import save_file

    weights = {k: v.contiguous() for k, v in models.heads["value"].state_dict().items()}
    save_file(weights, folder / "value_head.safetensors")
    owner = next((n for n in (models.network, models.value) if "value" in getattr(n, "peft_config", ())), None)
    if owner is not None:
        save_adapter(owner, "value", folder / "value")
    elif models.value is not None:
        (folder / "value").mkdir()
        trained = {n: p for n, p in models.named_parameters() if n in models.trainable}
        layers = {n.removeprefix("value."): p for n, p in trained.items() if n.startswith("value.")}
        save_file({n: p.detach().contiguous() for n, p in layers.items()}, folder / "value" / "layers.safetensors")


def _build_empty_classifier(models: Models) -> Any:
    """Build, without weights, a transformers sequence classifier whose labels are the heads of the reward role."""
    config = copy.deepcopy(models.causal.config)
    config.update(build_label_config(models.reward_heads) | {"use_cache": True})
    with torch.device("meta"):
        classifier = get_classifier_class(config).from_config(config)
    if {name for name, _ in classifier.named_children()} != {classifier.base_model_prefix, "score"}:
        raise ModelError(f"the head of {type(classifier).__name__} is not a single linear layer named score")
    return classifier


def build_classifier(models: Models, score: Tensor, *, backbone: Any = None) -> Any:
    """Return a sequence classifier that shares the trained weights, without copying them."""
    classifier = _build_empty_classifier(models)
    backbone = models.causal.base_model if backbone is None else backbone
    setattr(classifier, classifier.base_model_prefix, backbone)
    classifier.score.weight = torch.nn.Parameter(score.detach().to(backbone.dtype))
    return classifier

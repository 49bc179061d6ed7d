"""Applies a trainer's `peft_config` and the names of its adapters to its model."""

from __future__ import annotations

import re
from dataclasses import replace
from typing import Any

import torch

from fairlead.errors import ConfigError
from fairlead.models.architecture import get_text_prefix, is_multimodal
from fairlead.models.loading.quantize import is_quantised
from fairlead.models.lora.adapters import remove_adapters
from fairlead.models.lora.given import is_trained, list_adapter_weights
from fairlead.models.lora.plain_peft import hide_spurious_warnings
from fairlead.models.lora.rounding import merge_and_unload
from fairlead.models.lora.targets import get_embeddings, is_tied
from fairlead.run.loading.handover import find_wrapper
from fairlead.utils import messages


def add_adapter(model: Any, config: Any, algorithm: str, *, has_new_tokens: bool) -> Any:
    """Return the model with an adapter of ``config``. If it has one already, follow the versions that allowed that."""
    from peft import get_peft_model

    if config.peft_type != "LORA":
        raise ConfigError(f"peft_config is a {type(config).__name__}, which is not supported", hint="use a LoraConfig")
    model = find_wrapper(model)
    if hasattr(model, "unload"):
        # Rounding to the nearest quantised value would remove most of what the adapter has learned.
        cannot_merge = is_quantised(model.get_base_model()) and is_trained(model)
        if algorithm in ("sft", "reward") or cannot_merge:
            messages.warn("warning: the model has an adapter, which is trained further, so peft_config has no effect")
            return model
        if is_trained(model):
            messages.log("the model's adapter is merged into it, and peft_config adds a new one")
            model = merge_and_unload(model)
        else:
            model = remove_adapters(model)
        vars(model).pop("save_pretrained", None)
    elif any(weight.any() for name, weight in model.named_parameters() if ".lora_B." in name):
        raise ConfigError(
            "peft_config would replace the trained adapter inside the model",
            hint="load it with peft's AutoPeftModelForCausalLM, or load the base model again",
        )

    if algorithm == "reward":
        config = replace(config, task_type="SEQ_CLS")
    if has_new_tokens:
        names = [name for name, module in model.named_modules() if module in get_embeddings(model)]
        messages.log(f"the chat template has new tokens, so the adapter also trains {' and '.join(names)}")
        whole = [*(config.modules_to_save or ()), *names]
        config = replace(config, modules_to_save=whole, ensure_weight_tying=is_tied(model))
    if is_multimodal(model.config) and config.exclude_modules is None:
        messages.log("the adapter is added only to the text model, because the vision tower stays frozen")
        config = replace(config, exclude_modules=f"(?!{re.escape(get_text_prefix(model))}|lm_head).*")
    with hide_spurious_warnings():
        return get_peft_model(model, config)


def select_adapter(model: Any, trained: str | None, reference: str | None) -> None:
    """Honour `model_adapter_name` and `ref_adapter_name`, with which a script loads one adapter twice."""
    for field, name in (("model_adapter_name", trained), ("ref_adapter_name", reference)):
        if name and name not in getattr(model, "peft_config", ()):
            raise ConfigError(f"{field}={name!r}, but the model has no such adapter", hint="remove the field")
    if trained and trained != model.active_adapter:
        model.set_adapter(trained)
    if not reference or reference == model.active_adapter:
        return
    ours, theirs = (list_adapter_weights(model, name) for name in (model.active_adapter, reference))
    if ours.keys() != theirs.keys() or not all(torch.equal(ours[name], theirs[name].to(ours[name])) for name in ours):
        raise ConfigError(
            f"ref_adapter_name={reference!r} has other weights, but the reference is always the starting model",
            hint="load the same adapter under both names, or only once",
        )
    model.delete_adapter(reference)  # The run makes its own copy.

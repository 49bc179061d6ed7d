"""Exports the policy as plain weights with its adapters merged in, under the names that vLLM reads."""

from __future__ import annotations

import copy
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any, cast

import torch
from torch import Tensor

from fairlead.models.architecture import get_lm_head
from fairlead.models.loading.quantised_linear import find_dequantiser
from fairlead.models.lora.rounding import round_weights
from fairlead.models.roles import Models
from fairlead.utils import devices


def save_config(models: Models, folder: Path) -> None:
    """Save the configuration and the tokenizer, without weights."""
    config = copy.deepcopy(models.causal.config)
    config.architectures = [type(models.causal).__name__]
    vars(config).pop("quantization_config", None)  # The weights are exported dequantised.
    if _needs_separate_head(models):
        config.tie_word_embeddings = config.get_text_config().tie_word_embeddings = False
    config.save_pretrained(folder)
    models.tokenizer.save_pretrained(folder)


def _needs_separate_head(models: Models) -> bool:
    """Return whether vLLM needs the output head separately from the embeddings.

    It does if the head has an adapter, and on CPUs, where vLLM packs a tied head only once.
    """
    with models.use("policy"):
        return hasattr(models.active_network().get_output_embeddings(), "lora_A") or devices.is_cpu(models.device)


@torch.no_grad()
def iter_policy_weights(models: Models) -> Iterator[tuple[str, Tensor]]:
    """Yield the policy's weights with the adapters merged in, under the names used in published checkpoints.

    They are dequantised and merged one decoder layer at a time, so that no further copy of the model is in memory.
    """
    from transformers.core_model_loading import revert_weight_conversion

    dtype = models.multiplies_in or models.causal.dtype
    with models.use("policy"):
        network = models.active_network()
        modules = dict(network.named_modules())
        head = network.get_output_embeddings()
        adapted = [
            name for name, each in modules.items() if hasattr(each, "modules_to_save") or hasattr(each, "lora_A")
        ]
        wrappers = tuple(f"{name}." for name in adapted)
        adapted += [
            name
            for name, each in modules.items()
            if not name.startswith(wrappers) and find_dequantiser(each, torch.float32) is not None
        ]
        prefixes = tuple(f"{name}." for name in adapted)
        plain = {key: value for key, value in network.state_dict().items() if not key.startswith(prefixes)}
        is_tied = (
            not _needs_separate_head(models) and get_lm_head(network).weight is network.get_input_embeddings().weight
        )
        tied_key = next(f"{name}.weight" for name, module in modules.items() if module is head) if is_tied else None
        for layer in dict.fromkeys(map(_get_layer_name, [*plain, *adapted])):
            weights = {key: value for key, value in plain.items() if _get_layer_name(key) == layer}
            for name in (name for name in adapted if _get_layer_name(name) == layer):
                weights |= {f"{name}.{key}": value for key, value in _merge_layer(name, modules[name], dtype).items()}
            weights.pop(tied_key or "", None)
            yield from revert_weight_conversion(cast(Any, network), weights).items()


def _get_layer_name(name: str) -> str:
    """Return the part of a name up to its first index, or an empty string outside the decoder layers."""
    return match[0] if (match := re.match(r".*?\.\d+\.", name)) else ""


def save_merged(models: Models, folder: Path) -> None:
    """Save the policy with its adapters merged in, and its tokenizer, in transformers' format."""
    from safetensors.torch import save_file

    save_config(models, folder)
    weights: dict[str, Tensor] = {}
    for name, weight in iter_policy_weights(models):
        dtype = models.multiplies_in if weight.is_floating_point() and weight.ndim > 1 else None
        weights[name] = weight.detach().to("cpu", dtype or weight.dtype, copy=True)
    save_file(weights, folder / "model.safetensors", metadata={"format": "pt"})


def _merge_layer(name: str, module: Any, dtype: torch.dtype) -> dict[str, Tensor]:
    """Return the state dict of a plain layer that is equivalent to a peft wrapper, or to a quantised layer.

    A quantised weight is returned in ``dtype``.
    """
    if hasattr(module, "modules_to_save"):
        return module.modules_to_save[module.active_adapters[0]].state_dict()

    layer = getattr(module, "base_layer", module)
    dequantise = find_dequantiser(layer, torch.float32)
    if dequantise is None:
        state = layer.state_dict()
        weight = _add_adapters(module, state["weight"].float())
        return state | {"weight": round_weights(weight, state["weight"].dtype, name)}

    if getattr(module, "fan_in_fan_out", False):  # peft has adapted GPT-2's layer before it was quantised.
        weight = _add_adapters(module, dequantise().T)
    else:
        weight = _add_adapters(module, dequantise())
        weight = weight.T if getattr(layer, "source_cls", type(layer)).__name__ == "Conv1D" else weight
    bias = {} if layer.bias is None else {"bias": layer.bias.detach()}
    return {"weight": round_weights(weight.contiguous(), dtype, name), **bias}


def _add_adapters(module: Any, weight: Tensor) -> Tensor:
    for adapter in getattr(module, "active_adapters", ()):
        if adapter in module.lora_variant:
            weight = module.lora_variant[adapter].merge_safe(module, adapter, weight)
        elif adapter in module.lora_A:
            weight = weight + module.get_delta_weight(adapter).to(weight.device)
    return weight

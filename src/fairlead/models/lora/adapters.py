"""Adds, switches and saves LoRA adapters through peft. Several adapters can share one base model.

Fairlead, not peft, decides which parameters are trainable.
"""

from __future__ import annotations

import copy
import types
import warnings
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, cast

import torch
from torch import Tensor, nn

from fairlead.config import AdapterSection
from fairlead.errors import ModelError
from fairlead.models.architecture import (
    count_fused_expert_parameters,
    is_encoder,
    list_classifier_modules,
)
from fairlead.models.fast import dora, lora_layers
from fairlead.models.lora.plain_peft import hide_bitsandbytes, hide_spurious_warnings
from fairlead.models.lora.saved import SCORE, StartAdapter, is_base_weight, list_adapted_modules, read_adapter_weights
from fairlead.models.lora.targets import (
    FUSED_PROJECTION,
    build_fused_patterns,
    find_modules_to_save,
    find_named_experts,
    find_target_modules,
    find_target_parameters,
    get_embeddings,
    is_tied,
)
from fairlead.utils import devices


@dataclass(frozen=True, slots=True)
class Adapter:
    """An adapter to add to a base model. It has the weights of ``start``, or otherwise has no effect initially."""

    settings: AdapterSection
    start: StartAdapter | None = None
    trained: bool = True


# --- adapters on a loaded model ---


@hide_bitsandbytes()
def add_adapters(
    model: Any, wanted: Mapping[str, Adapter], dtype: torch.dtype, *, base_dtype: torch.dtype | None = None
) -> Any:
    """Wrap the model with peft and add the named adapters, with their weights in ``dtype``.

    ``base_dtype`` is the dtype that the model will have, if it has yet to be converted.
    Raises ModelError if the matrices of a saved adapter do not fit this base model.
    """
    from peft import get_peft_model

    configs = {name: _build_lora_config(model, adapter.settings) for name, adapter in wanted.items()}
    if len({frozenset(config.target_parameters) for config in configs.values() if config.target_parameters}) > 1:
        raise ModelError(
            f"the adapters {' and '.join(configs)} have different target_parameters, so they cannot share a model",
            hint="use the same for both, or set model.roles=separate",
        )
    has_tied_head = is_tied(model)
    first, *others = wanted
    with hide_spurious_warnings():
        # peft ties the embeddings of only one adapter, so all of them are tied below.
        warnings.filterwarnings("ignore", "Model has `tie_word_embeddings=True`")
        wrapped = get_peft_model(model, configs[first], adapter_name=first, autocast_adapter_dtype=False)
        for name in others:
            wrapped.add_adapter(name, configs[name], autocast_adapter_dtype=False)
    wrapped.requires_grad_(False)
    for name, adapter in wanted.items():
        embedding, head = (getattr(module, "modules_to_save", {}) for module in get_embeddings(model))
        if has_tied_head and name in head and not _saved_head_differs(model, adapter.start):
            head[name].weight = embedding[name].weight
        for parameter in get_adapter_parameters(wrapped, name).values():
            parameter.data = parameter.data.to(dtype)
            parameter.requires_grad_(adapter.trained)
        if configs[name].target_parameters and adapter.settings.dropout:  # peft allows it only on linear layers.
            for module in wrapped.modules():
                if name in getattr(module, "lora_dropout", ()) and not hasattr(module, "parameter_name"):
                    module.lora_dropout[name] = nn.Dropout(adapter.settings.dropout)
        if adapter.start is not None:
            _load_weights(wrapped, name, adapter.start)
        elif adapter.settings.method == "dora":
            dora.reset_magnitudes(lora_layers.list_supported(wrapped), name)
    _cast_around_saved_modules(wrapped, base_dtype or model.dtype)
    for module in wrapped.modules():
        if hasattr(module, "lora_A"):
            module._cast_input_dtype = types.MethodType(_cast_input, module)
    return wrapped


def _saved_head_differs(model: Any, start: StartAdapter | None) -> bool:
    """Return whether a saved adapter has trained the embeddings and the tied head apart, which is peft's default."""
    if start is None or start.is_passed:
        return False
    weights = read_adapter_weights(start.path)
    names = [name for name, module in model.named_modules() if module in get_embeddings(model)]
    embedding, head = (weights.get(f"base_model.model.{name}.weight") for name in names)
    return embedding is None or head is None or not torch.equal(embedding, head)


def _cast_input(layer: Any, states: Tensor, dtype: torch.dtype) -> Tensor:
    """Cast a layer's input to the adapter's dtype as peft does, except under autocast.

    Autocast would cast it back, and each layer would then save its own copy of an input that all of them share.
    """
    if not devices.is_meta(states.device) and torch.is_autocast_enabled(states.device.type):
        return states
    return type(layer)._cast_input_dtype(layer, states, dtype)


def get_adapter_parameters(wrapped: Any, name: str) -> dict[str, nn.Parameter]:
    """Return the parameters of one adapter, including its `modules_to_save`, by their names in the wrapper."""
    return {
        full: parameter
        for full, parameter in wrapped.named_parameters()
        if (".lora_" in full or ".modules_to_save." in full) and f".{name}." in f"{full}."
    }


def activate(model: Any, name: str | None) -> None:
    """Activate one adapter, or none. peft changes `requires_grad` when it switches, so the caller must restore it.

    Switching walks all modules several times and can take as long as a forward pass, so it is skipped if possible.
    """
    tuner = model.base_model
    layer = next(module for module in tuner.modules() if isinstance(module, tuner.tuner_layer_cls))
    if (None if layer.disable_adapters else layer.active_adapters) == (name and [name]):
        return
    if name is None:
        tuner.disable_adapter_layers()
    else:
        tuner.enable_adapter_layers()
        tuner.set_adapter(name)


def _build_lora_config(model: Any, section: AdapterSection) -> Any:
    from peft import LoraConfig

    target_names = find_target_modules(model, section)
    parameter_names = find_target_parameters(model, section)
    names_both_halves = any(name.endswith(FUSED_PROJECTION) for name in find_named_experts(model, section))
    modules_to_save = [*find_modules_to_save(model, section), *list_classifier_modules(model)]
    task_type = None
    if is_encoder(model.config):
        task_type = "SEQ_CLS"
    elif model.can_generate():
        task_type = "CAUSAL_LM"
    return LoraConfig(
        r=section.rank,
        lora_alpha=section.alpha,  # pyright: ignore[reportArgumentType]  # It is only a scale, so a float works.
        lora_dropout=0.0 if parameter_names else section.dropout,
        use_rslora=section.method == "rslora",
        use_dora=section.method == "dora",
        target_modules=target_names,
        target_parameters=parameter_names or None,
        **(build_fused_patterns(section.rank, section.alpha) if names_both_halves else {}),
        modules_to_save=modules_to_save or None,
        fan_in_fan_out=any(type(model.get_submodule(name)).__name__ == "Conv1D" for name in target_names),
        bias="none",
        task_type=task_type,
    )


def _cast_around_saved_modules(wrapped: Any, dtype: torch.dtype) -> None:
    """Cast the inputs and outputs of fp32 `modules_to_save` in a model of a narrower ``dtype``, as peft does for
    LoRA.
    """

    def cast_inputs(module: nn.Module, inputs: tuple[Any, ...]) -> tuple[Any, ...]:
        module_dtype = next(module.parameters()).dtype
        return tuple(t.to(module_dtype) if isinstance(t, Tensor) and t.is_floating_point() else t for t in inputs)

    for name, module in wrapped.named_modules():
        if ".modules_to_save." in name and name.rpartition(".")[0].endswith(".modules_to_save"):
            if torch.promote_types(dtype, next(module.parameters()).dtype) == dtype:
                continue
            module.register_forward_pre_hook(cast_inputs)
            module.register_forward_hook(lambda _, __, result: result.to(dtype))


def remove_adapters(wrapped: Any) -> Any:
    """Return the base model as it was before peft wrapped it. `unload` alone keeps the trained `modules_to_save`."""
    base = wrapped.get_base_model()
    for name, module in list(base.named_modules()):
        if "original_module" in module._modules:
            base.set_submodule(name, module.original_module)
    return wrapped.unload()


# --- saved adapters ---


def save_adapter(wrapped: Any, name: str, folder: Path, *, score: Tensor | None = None) -> None:
    """Save one adapter in peft's format.

    With ``score`` [K, H], it is saved as the adapter of a sequence classifier with K labels and this head.
    """
    from safetensors.torch import save_file

    config = copy.copy(wrapped.peft_config[name])
    for key, value in vars(config).items():
        if isinstance(value, set):  # The order of a set differs between processes.
            setattr(config, key, sorted(cast(set[str], value)))
    config.inference_mode = True
    base = config.base_model_name_or_path or wrapped.get_base_model().name_or_path or None
    config.base_model_name_or_path = str(Path(base).absolute()) if base and Path(base).exists() else base
    config.revision = config.revision or getattr(wrapped.get_base_model().config, "_commit_hash", None)
    weights = _get_state_dict(wrapped, name)
    if count_fused_expert_parameters(wrapped.get_base_model()):  # `load_saved_adapter` explains the full names.
        config.target_modules = sorted(list_adapted_modules(weights, config.target_parameters or ()))
    embedding, head = (getattr(module, "modules_to_save", {}) for module in get_embeddings(wrapped.get_base_model()))
    config.ensure_weight_tying = name in embedding and name in head and embedding[name].weight is head[name].weight
    if score is not None:
        config.task_type = "SEQ_CLS"
        config.modules_to_save = [*(config.modules_to_save or ()), "score"]
        weights[SCORE] = score
    folder.mkdir(parents=True, exist_ok=True)
    save_file(
        {key: value.detach().cpu().clone(memory_format=torch.contiguous_format) for key, value in weights.items()},
        folder / "adapter_model.safetensors",
    )
    config.save_pretrained(str(folder))


def _get_state_dict(wrapped: Any, name: str) -> dict[str, Tensor]:
    from peft import get_peft_model_state_dict

    return get_peft_model_state_dict(wrapped, adapter_name=name, save_embedding_layers=False)


def _load_weights(wrapped: Any, name: str, start: StartAdapter) -> None:
    """Copy the weights of a saved adapter into the adapter ``name``."""
    current = _get_state_dict(wrapped, name)
    saved = read_adapter_weights(start.path)
    saved.pop(SCORE, None)
    modules_to_save = wrapped.peft_config[name].modules_to_save or ()
    for key in [key for key in saved if key not in current and is_base_weight(key, modules_to_save)]:
        _require_unchanged(wrapped, key, saved.pop(key), start)

    # Modules that are unfrozen, or tied to a saved one, begin with the weights of the base.
    tied = [path for path, module in wrapped.named_modules() if module in get_embeddings(wrapped.get_base_model())]
    unsaved = [key for key in current if ".lora_" not in key and key not in saved]
    saved |= {key: current[key].clone() for key in unsaved if start.is_passed or key.rpartition(".")[0] in tied}
    shapes, expected = ({key: tuple(value.shape) for key, value in state.items()} for state in (saved, current))
    if shapes != expected:
        mismatched = sorted(key for key in shapes | expected if shapes.get(key) != expected.get(key))
        raise ModelError(
            f"the adapter {start.path} belongs to a different base model: {len(mismatched)} tensors do not match. "
            f"For example, {mismatched[0]} is {shapes.get(mismatched[0], 'missing')} in the file and "
            f"{expected.get(mismatched[0], 'missing')} in the model",
            hint="use the base model it was trained on",
        )
    with torch.no_grad():
        for key, tensor in saved.items():
            current[key].copy_(tensor)
    whole = (key for key in saved if start.is_passed and ".lora_" not in key)
    if not all(current[key].is_meta or torch.equal(current[key], saved[key].to(current[key])) for key in whole):
        raise ModelError(
            "the adapter of the given model has different embeddings and output head, but the model ties them",
            hint="load the base model with tie_word_embeddings=False, or merge the adapter first",
        )


def _require_unchanged(wrapped: Any, key: str, saved: Tensor, start: StartAdapter) -> None:
    """A run saves only its adapter, so it cannot start from other weights of the base model than that model's own."""
    own = dict(wrapped.named_parameters(remove_duplicate=False)).get(key)
    if own is not None and own.shape == saved.shape:
        dtype = min(own.dtype, saved.dtype, key=lambda each: each.itemsize)
        if own.is_meta or torch.equal(own.detach().cpu().to(dtype), saved.to(dtype)):
            return
    raise ModelError(
        f"cannot continue the adapter {start.path}, which replaces {key.removeprefix('base_model.model.')} of its base",
        hint=f"merge it into its base model first: fairlead merge {start.path} --out DIR",
    )

"""Chooses the modules of a model that get an adapter, and those that are trained in full in addition to it."""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping
from typing import Any

import torch
from torch import nn

from fairlead.config import AdapterSection
from fairlead.errors import ModelError
from fairlead.models.architecture import (
    count_fused_expert_parameters,
    get_text_prefix,
    list_classifier_modules,
    list_fused_experts,
)

ATTENTION = re.compile("att(e)?n", re.IGNORECASE)
"""Matches the class or the name of a module that contains attention projections."""
LINEAR = ("Conv1D", "Linear8bitLt", "Linear4bit")
"""The linear layer classes of GPT-2 and bitsandbytes, which count in addition to `nn.Linear`."""
MAMBA_TYPES = ("falcon_h1", "falcon_mamba", "mamba", "mamba2", "nemotron_h")
"""The model types for which peft refuses to adapt `out_proj`."""
FUSED_PROJECTION = "gate_up_proj"
FUSED_PARTS = ("gate_proj", "up_proj")
"""The names by which `target_modules` refers to the two halves of that weight."""


def find_target_modules(model: Any, section: AdapterSection) -> list[str]:
    """Return the full names of the linear layers to adapt. Raises ModelError if a target matches no layer.

    The output head is adapted only if it is named explicitly. "attention" selects the linear layers inside attention
    modules. "mlp" selects all others in the decoder layers, because some families have no separate MLP module.
    """
    head = getattr(model, "score", model.get_output_embeddings())
    all_linears = [name for name, module in model.named_modules() if is_linear(module)]
    prefix = get_text_prefix(model)
    classifier = set(list_classifier_modules(model))
    text_linears = [name for name in all_linears if name.startswith(prefix) and not classifier & {*name.split(".")}]
    linears = [name for name in text_linears if model.get_submodule(name) is not head and _takes_lora(model, name)]
    spec = section.target_modules
    needs_layers = spec in ("attention", "mlp") or section.layers or section.last_n_layers
    list_name, num_layers = find_decoder_layers(model) if needs_layers else ("", 1)
    if spec == "all-linear":
        selected = linears
    elif spec in ("attention", "mlp"):
        in_layers = [name for name in linears if name.startswith(f"{list_name}.")]
        selected = [name for name in in_layers if _is_in_attention(model, name) == (spec == "attention")]
    elif isinstance(spec, str):
        if not spec.startswith("re:"):
            raise ModelError(
                f"model.adapter.target_modules={spec!r} is not one of all-linear, attention, mlp",
                hint=f"write a list of names, such as [{spec}], or a regular expression with the prefix re:",
            )
        try:
            selected = [name for name in all_linears if re.fullmatch(spec[3:], name)]
        except re.error as error:
            raise ModelError(
                f"model.adapter.target_modules={spec!r} is not a valid regular expression: {error}"
            ) from error
    else:
        known = [*all_linears, *_list_expert_names(model)]
        missing = [name for name in spec if not any(_matches(full_name, name) for full_name in known)]
        if missing:
            raise _make_target_error(f"no layer is named {', '.join(missing)}", linears)
        # A short name such as q_proj does not reach into a vision tower. A full name does.
        named = [
            full_name
            for full_name in all_linears
            if full_name in spec or full_name in text_linears or model.get_submodule(full_name) is head
        ]
        selected = [full_name for full_name in named if any(_matches(full_name, name) for name in spec)]
    first, last = _resolve_layer_range(section, num_layers)
    if (first, last) != (0, num_layers - 1):
        selected = [name for name in selected if first <= _get_layer_index(name, list_name) <= last]
    fully_trained = find_modules_to_save(model, section)
    selected = _keep_loadable(model, [name for name in selected if name not in fully_trained])
    if not selected and not find_target_parameters(model, section):
        scope = f" of layers {first} to {last}" if needs_layers else ""
        raise _make_target_error(f"{spec!r} matches no linear layer{scope}", linears)
    return selected


def find_target_parameters(model: Any, section: AdapterSection) -> list[str]:
    """Return the full names of the `target_parameters`, and of the experts' weights that `target_modules` names.

    Raises ModelError if a target matches no weight.
    """
    spec = section.target_parameters
    named = find_named_experts(model, section)
    if not (spec or named):
        return []
    experts = [name for name, parameter in list_fused_experts(model).items() if parameter.ndim == 3]
    if spec == "experts":
        selected = experts
        missing = [] if experts else ["fused experts"]
    else:
        weights = [name for name, parameter in model.named_parameters() if parameter.ndim in (2, 3)]
        selected = [full_name for full_name in weights if any(_matches(full_name, name) for name in spec)]
        missing = [name for name in spec if not any(_matches(full_name, name) for full_name in selected)]
    if missing:
        names = sorted({".".join(name.split(".")[-2:]) for name in experts})
        raise ModelError(
            f"model.adapter.target_parameters: the model has no {' and no '.join(missing)}",
            hint=f"its fused experts are {', '.join(names)}" if names else "use target_modules for linear layers",
        )
    selected = [*selected, *named]
    if not (section.layers or section.last_n_layers):
        return selected
    list_name, num_layers = find_decoder_layers(model)
    first, last = _resolve_layer_range(section, num_layers)
    return [name for name in selected if first <= _get_layer_index(name, list_name) <= last]


def split_fused_name(name: str) -> list[str]:
    """Return the names that an expert weight would have as linear layers."""
    owner, _, weight = name.rpartition(".")
    return [f"{owner or 'experts'}.{part}" for part in FUSED_PARTS] if weight == FUSED_PROJECTION else [name]


def build_fused_patterns(rank: int, alpha: float) -> dict[str, Any]:
    """Return peft's options for a fused weight that takes the place of two adapted layers, and gets both ranks."""
    pattern = rf".*\.{FUSED_PROJECTION}"
    return {"rank_pattern": {pattern: len(FUSED_PARTS) * rank}, "alpha_pattern": {pattern: len(FUSED_PARTS) * alpha}}


def has_fused_patterns(config: Mapping[str, Any]) -> bool:
    is_fused = any(name.endswith(FUSED_PROJECTION) for name in config.get("target_parameters") or ())
    return is_fused and build_fused_patterns(config["r"], config["lora_alpha"]).items() <= config.items()


def _list_expert_names(model: Any) -> dict[str, str]:
    """Map the names from `split_fused_name` to the fused weights."""
    weights = (name for name, parameter in list_fused_experts(model).items() if parameter.ndim == 3)
    return {part: name for name in weights for part in split_fused_name(name)}


def find_named_experts(model: Any, section: AdapterSection) -> list[str]:
    """Return the fused weights that `target_modules` names as if they were linear layers, which peft accepts too.

    As in peft, a name refers to the experts only if no linear layer of that name can be adapted. Weights that are
    among the `target_parameters` are left out. Raises ModelError if only half of a weight is named.
    """
    spec = section.target_modules
    if isinstance(spec, str) or section.target_parameters == "experts" or not (weights := _list_expert_names(model)):
        return []
    prefix = get_text_prefix(model)
    linears = [name for name, module in model.named_modules() if is_linear(module) and name.startswith(prefix)]
    linears = _keep_loadable(model, linears)
    names = [name for name in spec if not any(_matches(full_name, name) for full_name in linears)]
    parts = [part for part in weights if any(_matches(part, name) for name in names)]
    selected = [
        weight
        for weight in dict.fromkeys(weights[part] for part in parts)
        if not any(_matches(weight, name) for name in section.target_parameters)
    ]
    if any(part not in parts for weight in selected for part in split_fused_name(weight)):
        raise ModelError(
            "model.adapter.target_modules has only one of gate_proj and up_proj, which the experts store as one weight",
            hint="name both or neither",
        )
    if selected and section.method == "dora":
        raise ModelError(
            "model.adapter.target_modules names the experts, for which peft does not support dora",
            hint="use lora or rslora, or set model.adapter.target_modules=attention",
        )
    return selected


def exclude_expert_names(model: Any, section: AdapterSection) -> AdapterSection:
    """Return settings in which `target_modules` does not refer to the fused experts."""
    spec = section.target_modules
    if isinstance(spec, str) or not count_fused_expert_parameters(model):
        return section
    linears = [name for name, module in model.named_modules() if is_linear(module)]
    if not all(any(_matches(full_name, name) for full_name in linears) for name in spec):
        return section  # That version refused these settings.
    return section.model_copy(update={"target_modules": tuple(find_target_modules(model, section))})


def omit_unsaved_mlp_layers(model: Any, section: AdapterSection, saved: Collection[str]) -> AdapterSection:
    """Return settings that adapt only the ``saved`` layers, if all others are named like the layers of an expert.

    Before version 0.22, peft could not load an adapter on those layers of a mixture of experts. The same settings
    therefore selected fewer layers when the weights were saved, and such a name referred to the routed experts instead.
    """
    selected = find_target_modules(model, section)
    unsaved = {name.rpartition(".")[2] for name in selected if name not in saved}
    if not unsaved or not unsaved <= {*FUSED_PARTS, "down_proj"}:
        return section

    names = () if isinstance(section.target_modules, str) else section.target_modules
    named = [part for part in _list_expert_names(model) if any(_matches(part, name) for name in names)]
    experts = [part for part in named if any(name.startswith(part.rpartition(".")[0]) for name in saved)]
    layers = [name for name in selected if name in saved]
    return section.model_copy(update={"target_modules": (*layers, *experts)})


def _takes_lora(model: Any, name: str) -> bool:
    """Exclude routers that subclass Linear, and the output of Mamba layers, whose fused kernel bypasses the module."""
    if name.endswith(".out_proj") and model.config.model_type in MAMBA_TYPES:
        return False
    return "Router" not in type(model.get_submodule(name)).__name__


def _keep_loadable(model: Any, names: list[str]) -> list[str]:
    """Remove the layers of a mixture of experts that peft mistakes for experts of an older checkpoint format.

    peft would redirect an adapter on a shared expert to the fused experts, or rename it and drop it when loading.
    """
    if not names or not count_fused_expert_parameters(model):
        return names
    from peft import LoraConfig
    from peft.utils import transformers_weight_conversion as conversion

    config = LoraConfig(target_modules=[name for name, module in model.named_modules() if is_linear(module)])
    conversion.convert_peft_config_for_transformers(config, model, None)
    keys = {name: f"base_model.model.{name}.lora_A.weight" for name in names if name in (config.target_modules or ())}
    weights = {key: torch.empty(1, 1) for key in keys.values()}
    loaded = conversion.convert_peft_adapter_state_dict_for_transformers(model, config, weights)
    return [name for name, key in keys.items() if key in loaded]


def find_modules_to_save(model: Any, section: AdapterSection) -> list[str]:
    """Return the full names of the `modules_to_save`. If the embeddings and the head are tied, one implies both."""
    candidates = [
        name for name, module in model.named_modules() if next(module.parameters(recurse=False), None) is not None
    ]
    requested = [name for name in section.modules_to_save if name not in list_classifier_modules(model)]
    missing = [name for name in requested if not any(_matches(full_name, name) for full_name in candidates)]
    if missing:
        names = sorted({name.rpartition(".")[2] for name in candidates})
        raise ModelError(
            f"model.adapter.modules_to_save: no module is named {', '.join(missing)}",
            hint=f"modules of this model: {', '.join(names)}",
        )
    selected = [full_name for full_name in candidates if any(_matches(full_name, name) for name in requested)]
    tied = [name for name in candidates if model.get_submodule(name) in get_embeddings(model)]
    return list(dict.fromkeys([*selected, *tied])) if is_tied(model) and set(selected) & set(tied) else selected


def get_embeddings(model: Any) -> tuple[nn.Module, nn.Module]:
    return model.get_input_embeddings(), model.get_output_embeddings()


def is_tied(model: Any) -> bool:
    embedding, head = get_embeddings(model)
    return head is not None and head.weight is embedding.weight


def find_decoder_layers(model: Any) -> tuple[str, int]:
    """Return the full name of the module list that contains the decoder layers, and their number."""
    num_layers = model.config.get_text_config().num_hidden_layers
    prefix = get_text_prefix(model)
    for name, module in model.named_modules():
        if name.startswith(prefix) and isinstance(module, nn.ModuleList) and len(module) == num_layers:
            return name, num_layers
    raise ModelError(f"{type(model).__name__} does not keep its {num_layers} layers in a module list")


def is_linear(module: nn.Module) -> bool:
    return isinstance(module, nn.Linear) or type(module).__name__ in LINEAR


def is_multiplied(module: nn.Module) -> bool:
    """Return whether a module's own weights are read in the autocast dtype: a linear layer, or fused experts."""
    return is_linear(module) or hasattr(module, "has_gate")


def _is_in_attention(model: Any, name: str) -> bool:
    parents = name.split(".")[:-1]
    return any(
        ATTENTION.search(part) or ATTENTION.search(type(model.get_submodule(".".join(parents[: i + 1]))).__name__)
        for i, part in enumerate(parents)
    )


def _resolve_layer_range(section: AdapterSection, num_layers: int) -> tuple[int, int]:
    first, last = section.layers or (num_layers - (section.last_n_layers or num_layers), num_layers - 1)
    if not 0 <= first <= last < num_layers:
        setting = f"layers={list(section.layers)}" if section.layers else f"last_n_layers={section.last_n_layers}"
        raise ModelError(
            f"model.adapter.{setting}, but the model has {num_layers} layers",
            hint=f"layers are counted from 0 to {num_layers - 1}",
        )
    return first, last


def _get_layer_index(name: str, list_name: str) -> int:
    """Return the index of the decoder layer that contains a module, or -1 if there is none."""
    index = name.removeprefix(f"{list_name}.").split(".")[0] if name.startswith(f"{list_name}.") else ""
    return int(index) if index.isdigit() else -1


def _matches(full_name: str, name: str) -> bool:
    return full_name == name or full_name.endswith(f".{name}")


def _make_target_error(problem: str, linears: list[str]) -> ModelError:
    names = sorted({name.rpartition(".")[2] for name in linears})
    return ModelError(
        f"model.adapter.target_modules: {problem}", hint=f"linear layers of this model: {', '.join(names)}"
    )

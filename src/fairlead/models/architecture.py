"""Inspects any transformers model: which class loads it, and where its text model and its experts are."""

from __future__ import annotations

import functools
import inspect
from typing import TYPE_CHECKING, Any, cast

import torch
from torch import nn

from fairlead.errors import ModelError

if TYPE_CHECKING:
    from peft import PeftModel
    from transformers import PreTrainedModel

type Network = PreTrainedModel | PeftModel
"""A transformers model, which peft may have wrapped."""


def _get_class_name(task: str, config: Any) -> str | None:
    from transformers.models.auto import modeling_auto

    return getattr(modeling_auto, f"MODEL_FOR_{task}_MAPPING_NAMES").get(config.model_type)


def is_encoder(config: Any) -> bool:
    """Return whether the model is a bidirectional encoder such as BERT."""
    has_decoder = getattr(config, "is_decoder", False) or config.is_encoder_decoder
    return not has_decoder and _get_class_name("MASKED_LM", config) is not None


def is_multimodal(config: Any) -> bool:
    return config.get_text_config() is not config


def is_classifier(config: Any) -> bool:
    return any(name.endswith("ForSequenceClassification") for name in getattr(config, "architectures", None) or ())


def has_builtin_classifier(config: Any) -> bool:
    return _get_class_name("SEQUENCE_CLASSIFICATION", config) is not None


def require_supported(config: Any, origin: str, role: str = "policy") -> None:
    """Raise ModelError if a model with this configuration cannot be trained as ``role``."""
    if config.is_encoder_decoder:
        raise ModelError(
            f"{origin} is an encoder-decoder model ({config.model_type}), which Fairlead does not train",
            hint="use a decoder-only model; a reward model may also be an encoder",
        )
    if is_encoder(config) and role != "reward":
        raise ModelError(
            f"{origin} is an encoder ({config.model_type}), so it cannot generate text",
            hint="use a decoder-only model, or train this one as a reward model with `fairlead train reward`",
        )


def get_language_model_class(config: Any, *, text_only: bool = False) -> Any:
    """Return the Auto class that loads a checkpoint as it was published, including a vision tower.

    With ``text_only``, prefer `AutoModelForCausalLM`, which loads only the text model of some multimodal checkpoints.
    """
    import transformers

    causal = _get_class_name("CAUSAL_LM", config)
    if not (causal and (text_only or causal in (config.architectures or ()))) and is_multimodal(config):
        if _get_class_name("IMAGE_TEXT_TO_TEXT", config):
            return transformers.AutoModelForImageTextToText
        if _get_class_name("MULTIMODAL_LM", config):
            return transformers.AutoModelForMultimodalLM
    return transformers.AutoModelForCausalLM


def get_classifier_class(config: Any) -> Any:
    """Return a sequence classifier class for the configuration, even if transformers has none for the family."""
    from transformers import AutoModelForSequenceClassification

    if has_builtin_classifier(config):
        return AutoModelForSequenceClassification
    with torch.device("meta"):
        language_model = get_language_model_class(config).from_config(config)
    return _define_classifier(type(language_model))


@functools.cache
def _define_classifier(language_model: Any) -> Any:
    """Define the class in the way transformers defines its own: the base model and a linear layer named `score`."""
    from transformers import conversion_mapping
    from transformers.modeling_layers import GenericForSequenceClassification

    parent = next(base for base in language_model.__mro__ if base.__name__.endswith("PreTrainedModel"))

    def initialise(self: Any, config: Any) -> None:
        parent.__init__(self, config)
        model = language_model(config)
        setattr(self, self.base_model_prefix, model.base_model)
        self.score = nn.Linear(model.get_output_embeddings().weight.shape[1], config.num_labels, bias=False)
        self.post_init()

    def from_config(cls: Any, config: Any, **kwargs: Any) -> Any:
        return cls._from_config(config, **kwargs)

    members = {
        "__init__": initialise,
        "__module__": language_model.__module__,  # transformers converts checkpoint keys only for its own modules.
        "base_model_prefix": language_model.base_model_prefix,
        "config_class": language_model.config_class,
        "from_config": classmethod(from_config),
    }
    name = parent.__name__.replace("PreTrainedModel", "ForSequenceClassification")
    if renamings := conversion_mapping.get_checkpoint_conversion_mapping(language_model.__name__):
        conversion_mapping.register_checkpoint_conversion_mapping(name, renamings, overwrite=True)
    return type(name, (GenericForSequenceClassification, parent), members)


def get_text_prefix(model: Any) -> str:
    """Return the prefix of the text model's module names. It excludes vision towers and an encoder's classifier."""
    if not is_multimodal(model.config) and not is_encoder(model.config):
        return ""
    text_model = model.get_decoder()
    return next((f"{name}." for name, module in model.named_modules() if name and module is text_model), "")


def list_classifier_modules(model: Any) -> list[str]:
    """Return the names of the modules that form an encoder's classification head. A decoder has none."""
    if not is_encoder(model.config):
        return []
    children = {"pooler": getattr(model.base_model, "pooler", None), **dict(model.named_children())}
    return [name for name, child in children.items() if child not in (None, model.base_model) and _has_weights(child)]


def _has_weights(module: Any) -> bool:
    return next(module.parameters(), None) is not None


def list_other_modalities(model: Any) -> dict[str, nn.Parameter]:
    """Return the parameters of a multimodal model's vision and audio parts."""
    prefix = get_text_prefix(model)
    head = set((model.get_output_embeddings() or model.score).parameters())
    return {name: each for name, each in model.named_parameters() if not name.startswith(prefix) and each not in head}


def freeze_other_modalities(model: Any) -> None:
    for parameter in list_other_modalities(model).values():
        parameter.requires_grad_(False)


def list_fused_experts(model: Any) -> dict[str, nn.Parameter]:
    """Return the expert weights that are stored as one tensor for all experts, instead of as linear layers."""
    experts = ((name, module) for name, module in model.named_modules() if "Experts" in type(module).__name__)
    return dict(entry for name, module in experts for entry in module.named_parameters(name, recurse=False))


def count_fused_expert_parameters(model: Any) -> int:
    return sum(parameter.numel() for parameter in list_fused_experts(model).values())


def get_router_loss_coef(config: Any) -> float:
    """Return the weight of the load-balancing loss. As in transformers, `output_router_logits` enables it."""
    text = config.get_text_config()
    weight = getattr(text, "router_aux_loss_coef", None) or getattr(text, "aux_loss_coef", 0.0)
    return weight if getattr(text, "output_router_logits", False) else 0.0


def get_max_positions(config: Any) -> int | None:
    """Return the model's context length, or None if it has no limit."""
    limit = getattr(config.get_text_config(), "max_position_embeddings", None)
    return limit if limit is not None and limit > 0 else None


def count_usable_positions(model: Any) -> int | None:
    """Return the context length like `get_max_positions`, allowing for RoBERTa, whose positions start after the
    padding id.
    """
    limit = get_max_positions(model.config)
    tables = (module for name, module in model.named_modules() if name.endswith("position_embeddings"))
    offsets = [table.padding_idx + 1 for table in tables if getattr(table, "padding_idx", None) is not None]
    return limit and limit - max(offsets, default=0)


@functools.cache
def accepts_argument(model_class: Any, name: str) -> bool:
    return name in inspect.signature(model_class.forward).parameters


# transformers annotates the parts of a model only as `Module` or `Tensor | Module`. These functions say what they are.


def get_lm_head(network: Network) -> nn.Linear:
    return cast(nn.Linear, network.get_output_embeddings())


def find_score_head(model: nn.Module | None) -> nn.Linear | None:
    """Return the head of a causal sequence classifier, or None for any other model."""
    return getattr(model, "score", None)


def count_embeddings(network: Network) -> int:
    return cast(nn.Embedding, network.get_input_embeddings()).weight.shape[0]


def convert_model(model: PreTrainedModel, target: torch.device | torch.dtype) -> PreTrainedModel:
    """Return ``model.to(target)``. The decorator of that method hides its signature from type checkers."""
    return cast(Any, model).to(target)

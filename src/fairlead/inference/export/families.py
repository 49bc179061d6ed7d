"""Maps transformers model families to llama.cpp architectures: their metadata and their tensor conversions."""

from __future__ import annotations

import copy
import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import Tensor

from fairlead.errors import ModelError

Settings = dict[str, Any]
"""GGUF metadata by key, without the architecture prefix."""


@dataclass(frozen=True, slots=True)
class Family:
    """Describes how to export one transformers `model_type`."""

    architecture: str
    """The name of the architecture in GGUF."""
    change: Callable[[Any, str, Tensor], Tensor] = lambda config, name, tensor: tensor
    """Converts a tensor to llama.cpp's layout. It receives the configuration and the tensor's name in transformers."""
    more: Callable[[Any], Settings] = lambda config: {}
    """Returns the metadata that is specific to this family."""
    fixed: Mapping[str, Any] = field(default_factory=dict[str, Any])
    """The configuration values for which llama.cpp supports no alternative."""
    rename: Callable[[str], str] = lambda name: name
    """Returns the name under which the gguf package knows a tensor."""


def get_exported_config(config: Any) -> Any:
    """Return the configuration of the part that is exported, which for Qwen3.5 is the text model."""
    if config.model_type != "qwen3_5":
        return config
    text_config = copy.copy(config.get_text_config())
    text_config.tie_word_embeddings = config.tie_word_embeddings
    return text_config


def build_metadata(config: Any) -> Settings:
    """Return the model's GGUF metadata. Raises ModelError for a configuration that llama.cpp does not support."""
    family = get_family(config)
    for name, supported in family.fixed.items():
        if (value := getattr(config, name, supported)) != supported:
            raise _make_unsupported_error(config, f"{name}={value}", f"{name}={supported}")
    heads = config.num_attention_heads
    head_size = _get_head_size(config)
    settings = {
        "vocab_size": config.vocab_size,
        "block_count": config.num_hidden_layers,
        "context_length": _get_context_length(config),
        "embedding_length": config.hidden_size,
        "feed_forward_length": getattr(config, "intermediate_size", None)
        or getattr(config, "n_inner", None)
        or 4 * config.hidden_size,
        "attention.head_count": heads,
        "attention.head_count_kv": getattr(config, "num_key_value_heads", None) or heads,
        "attention.key_length": head_size,
        "attention.value_length": head_size,
    }
    for name in ("rms_norm_eps", "layer_norm_eps", "layer_norm_epsilon"):
        if hasattr(config, name):
            key = "layer_norm_rms_epsilon" if name == "rms_norm_eps" else "layer_norm_epsilon"
            settings[f"attention.{key}"] = float(getattr(config, name))
    return settings | _describe_rope(config) | family.more(config)


def get_family(config: Any) -> Family:
    """Return the model's entry in `FAMILIES`. Raises ModelError if it has none."""
    if config.model_type not in FAMILIES:
        raise ModelError(
            f"cannot export the model type {config.model_type} to GGUF",
            hint=f"the supported model types are {', '.join(sorted(FAMILIES))}",
        )
    return FAMILIES[config.model_type]


def compute_rope_factors(config: Any) -> dict[str, Tensor]:
    """Return the tensors that scale individual RoPE frequencies, with one value per pair of head dimensions."""
    rope = _get_rope(config)
    rope_type = rope.get("rope_type", "default")
    if rope_type == "longrope":
        return {
            f"rope_factors_{name}.weight": torch.tensor(rope[f"{name}_factor"], dtype=torch.float32)
            for name in ("long", "short")
        }
    if rope_type != "llama3":
        return {}
    # Llama 3.1 scales long wavelengths by the factor, keeps short ones, and interpolates between the two.
    size = _get_head_size(config)
    wavelengths = 2 * math.pi * rope["rope_theta"] ** (torch.arange(0, size, 2, dtype=torch.float64) / size)
    low = rope["low_freq_factor"]
    high = rope["high_freq_factor"]
    length = rope["original_max_position_embeddings"]
    blend = ((length / wavelengths - low) / (high - low)).clamp(0, 1)
    return {"rope_freqs.weight": (1 / ((1 - blend) / rope["factor"] + blend)).float()}


# --- metadata that most families share ---


def _get_head_size(config: Any) -> int:
    return getattr(config, "head_dim", None) or config.hidden_size // config.num_attention_heads


def _get_context_length(config: Any) -> int:
    """Return the context length. If llama.cpp ignores the family's sliding window, it is limited to one window."""
    windows = [config.max_position_embeddings]
    layers = getattr(config, "layer_types", None) or ["sliding_attention"]
    if config.model_type not in WINDOWED and "sliding_attention" in layers:
        windows.append(getattr(config, "sliding_window", None) or windows[0])
    return min(windows)


def _get_rope(config: Any) -> Mapping[str, Any]:
    rope = getattr(config, "rope_parameters", None) or {}
    return rope.get("full_attention", rope)


def _describe_rope(config: Any) -> Settings:
    """Return the RoPE metadata. Dynamic scaling is omitted, since it has no effect within the training length."""
    rope = _get_rope(config)
    if "rope_theta" not in rope:
        return {}
    size = int(_get_head_size(config) * rope.get("partial_rotary_factor", 1.0))
    settings = {"rope.freq_base": float(rope["rope_theta"]), "rope.dimension_count": size}
    rope_type = rope.get("rope_type", "default")
    original = rope.get("original_max_position_embeddings")
    if rope_type in ("linear", "yarn"):
        settings |= {"rope.scaling.type": rope_type, "rope.scaling.factor": float(rope["factor"])}
    if rope_type in ("yarn", "longrope"):
        settings["rope.scaling.original_context_length"] = original or config.max_position_embeddings
    if rope_type == "longrope":
        stretch = config.max_position_embeddings / settings["rope.scaling.original_context_length"]
        factor = math.sqrt(1 + math.log(stretch) / math.log(original)) if stretch > 1 and original else 1.0
        settings["rope.scaling.attn_factor"] = rope.get("attention_factor") or factor
    elif rope_type not in ("default", "linear", "yarn", "llama3", "dynamic"):
        raise _make_unsupported_error(
            config, f"the RoPE type {rope_type}", "default, linear, yarn, llama3 and longrope"
        )
    return settings


def _make_unsupported_error(config: Any, actual: str, supported: str) -> ModelError:
    return ModelError(
        f"this {config.model_type} model has {actual}, which llama.cpp does not support",
        hint=f"it supports only {supported}",
    )


# --- tensor conversions ---


def _interleave_rotary_pairs(config: Any, name: str, tensor: Tensor) -> Tensor:
    """Reorder query and key weights so that dimensions i and i + half, which rotate together, are adjacent."""
    heads = {"q_proj": config.num_attention_heads, "k_proj": config.num_key_value_heads}
    num_heads = heads.get(name.split(".")[-2])
    if num_heads is None:
        return tensor
    return tensor.unflatten(0, (num_heads, 2, -1)).transpose(1, 2).reshape(tensor.shape)


def _offset_norms(config: Any, name: str, tensor: Tensor) -> Tensor:
    """Add 1 to the norm weights, because Gemma and Qwen3.5 multiply by 1 + weight."""
    return tensor + 1 if name.endswith("norm.weight") else tensor


def _transpose_conv1d(config: Any, name: str, tensor: Tensor) -> Tensor:
    """Transpose GPT-2's linear layers, which are stored as [in, out]."""
    return tensor.T if name.split(".")[-2] in ("c_attn", "c_proj", "c_fc") and tensor.dim() == 2 else tensor


def _reorder_qkv(config: Any, name: str, tensor: Tensor) -> Tensor:
    """Reorder GPT-NeoX's fused QKV weight from head by head to all queries, then all keys, then all values."""
    if name.split(".")[-2] != "query_key_value":
        return tensor
    return tensor.unflatten(0, (config.num_attention_heads, 3, -1)).transpose(0, 1).reshape(tensor.shape)


def _convert_qwen3_5(config: Any, name: str, tensor: Tensor) -> Tensor:
    """Convert the tensors of the gated delta rule, and add 1 to the other norm weights."""
    _, is_linear, part = name.partition(".linear_attn.")
    if not is_linear:
        return _offset_norms(config, name, tensor)

    def reorder(values: Tensor) -> Tensor:
        """Neighbouring value heads share a key head in transformers, but llama.cpp cycles through the key heads."""
        group_size = config.linear_num_value_heads // config.linear_num_key_heads
        return values.unflatten(0, (config.linear_num_key_heads, group_size, -1)).transpose(0, 1).flatten(0, 2)

    match part.removesuffix(".weight"):
        case "in_proj_qkv" | "conv1d":
            tensor = tensor.flatten(1)
            values_start = 2 * config.linear_num_key_heads * config.linear_key_head_dim
            return torch.cat([tensor[:values_start], reorder(tensor[values_start:])])
        case "in_proj_z" | "in_proj_a" | "in_proj_b" | "dt_bias":
            return reorder(tensor)
        case "A_log":
            return reorder(-tensor.exp())
        case "out_proj":
            return reorder(tensor.T).T
        case _:
            return tensor


# --- metadata of individual families ---


def _describe_gemma(config: Any) -> Settings:
    """Return the sliding windows and soft caps, and check the attention scale, which llama.cpp derives from the head
    size.
    """
    scale = getattr(config, "query_pre_attn_scalar", None)
    if (
        scale not in (None, _get_head_size(config))
        and (config.model_type, config.num_hidden_layers) not in LARGE_GEMMAS
    ):
        raise _make_unsupported_error(
            config, f"query_pre_attn_scalar={scale}", f"the head size, {_get_head_size(config)}"
        )
    caps = {"attn_logit_softcapping": "attn_logit_softcapping", "final_logit_softcapping": "final_logit_softcapping"}
    settings: Settings = {key: float(cap) for name, key in caps.items() if (cap := getattr(config, name, None))}
    layers = getattr(config, "layer_types", None) or []
    if "sliding_attention" in layers:
        settings["attention.sliding_window"] = config.sliding_window
        settings["attention.sliding_window_pattern"] = [layer_type == "sliding_attention" for layer_type in layers]
        local = (config.rope_parameters or {}).get("sliding_attention") or {}
        settings["rope.freq_base_swa"] = float(local.get("rope_theta") or _get_rope(config)["rope_theta"])
    return settings


def _describe_granite(config: Any) -> Settings:
    return {
        "attention.scale": float(config.attention_multiplier),
        "embedding_scale": float(config.embedding_multiplier),
        "residual_scale": float(config.residual_multiplier),
        "logit_scale": float(config.logits_scaling),
    }


def _describe_smollm3(config: Any) -> Settings:
    every_fourth = [int((layer + 1) % 4 != 0) for layer in range(config.num_hidden_layers)]
    if list(config.no_rope_layers) != every_fourth:
        raise _make_unsupported_error(
            config, f"no_rope_layers={list(config.no_rope_layers)}", "skipping RoPE in every fourth layer"
        )
    return {}


def _describe_qwen3_5(config: Any) -> Settings:
    layers = list(config.layer_types)
    interval = layers.index("full_attention") + 1 if "full_attention" in layers else len(layers) + 1
    if [kind == "full_attention" for kind in layers] != [(index + 1) % interval == 0 for index in range(len(layers))]:
        raise _make_unsupported_error(config, f"layer_types={layers}", "full attention at regular intervals")
    if config.linear_value_head_dim != config.linear_key_head_dim:
        actual = f"linear_value_head_dim={config.linear_value_head_dim}"
        raise _make_unsupported_error(config, actual, f"that of the keys, {config.linear_key_head_dim}")

    # Text has the same position on all three axes of the RoPE, but llama.cpp needs each frequency to be on one.
    num_frequencies = _describe_rope(config)["rope.dimension_count"] // 2
    return {
        "rope.dimension_sections": [*(len(range(axis, num_frequencies, 3)) for axis in range(3)), 0],
        "full_attention_interval": interval,
        "ssm.conv_kernel": config.linear_conv_kernel_dim,
        "ssm.state_size": config.linear_key_head_dim,
        "ssm.group_count": config.linear_num_key_heads,
        "ssm.time_step_rank": config.linear_num_value_heads,
        "ssm.inner_size": config.linear_num_value_heads * config.linear_value_head_dim,
    }


def _describe_cohere(config: Any) -> Settings:
    return {"logit_scale": float(config.logit_scale), "rope.scaling.type": "none"}


def _describe_phi3(config: Any) -> Settings:
    rope = _get_rope(config)
    original = rope.get("original_max_position_embeddings") or config.max_position_embeddings
    return {"rope.scaling.original_context_length": original, "attention.sliding_window": 0}


def _describe_gpt_neox(config: Any) -> Settings:
    return {"use_parallel_residual": bool(config.use_parallel_residual)}


LARGE_GEMMAS = {("gemma2", 46), ("gemma3_text", 62)}
"""The models whose attention scale llama.cpp recognises from their number of layers."""
WINDOWED = ("gemma2", "gemma3_text")
"""The families for which llama.cpp implements sliding windows."""
GELU = {"hidden_act": "gelu_pytorch_tanh"}
SILU = {"hidden_act": "silu"}

FAMILIES = {
    "cohere": Family("command-r", more=_describe_cohere, fixed=SILU | {"use_qk_norm": False}),
    "gemma": Family("gemma", _offset_norms, _describe_gemma),
    "gemma2": Family("gemma2", _offset_norms, _describe_gemma, {"hidden_activation": "gelu_pytorch_tanh"}),
    "gemma3_text": Family("gemma3", _offset_norms, _describe_gemma, {"hidden_activation": "gelu_pytorch_tanh"}),
    "gpt2": Family(
        "gpt2",
        _transpose_conv1d,
        fixed={"activation_function": "gelu_new", "scale_attn_by_inverse_layer_idx": False, "scale_attn_weights": True},
    ),
    "gpt_neox": Family("gptneox", _reorder_qkv, _describe_gpt_neox, {"hidden_act": "gelu"}),
    "granite": Family("granite", _interleave_rotary_pairs, _describe_granite, SILU),
    "llama": Family("llama", _interleave_rotary_pairs, fixed=SILU),
    "mistral": Family("llama", _interleave_rotary_pairs, fixed=SILU),
    "olmo2": Family("olmo2", fixed=SILU),
    "phi": Family("phi2", fixed={"hidden_act": "gelu_new", "qk_layernorm": False}),
    "phi3": Family("phi3", more=_describe_phi3, fixed=SILU),
    "qwen2": Family("qwen2", fixed=SILU),
    "qwen3": Family("qwen3", fixed=SILU),
    "qwen3_5_text": Family(
        "qwen35",
        _convert_qwen3_5,
        _describe_qwen3_5,
        SILU | {"attention_bias": False},
        rename=lambda name: name.replace(".dt_bias", ".dt_proj.bias"),
    ),
    "smollm3": Family("smollm3", _interleave_rotary_pairs, _describe_smollm3, SILU),
}
"""The families that can be exported, by `model_type`."""

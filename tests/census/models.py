"""Builds a tiny random checkpoint of any `model_type`, by shrinking the settings that most configurations share."""

from __future__ import annotations

import torch
import transformers
from tokenizers import Tokenizer, decoders, models, pre_tokenizers
from transformers.models.auto import modeling_auto

TEMPLATE = (
    "{% for m in messages %}<|open|>{{ m.role }}\n{{ m.content }}<|end|>{% endfor %}"
    "{% if add_generation_prompt %}<|open|>assistant\n{% endif %}"
)
TOKEN_IDS = {"pad_token_id": 0, "eos_token_id": 1, "bos_token_id": 2}
SIZES = {
    320: "vocab_size vocab_size_per_layer_input",
    64: "hidden_size intermediate_size ffn_dim out_hidden_size shared_intermediate_size",
    32: "moe_intermediate_size shared_expert_intermediate_size",
    16: "head_dim kv_lora_rank q_lora_rank qk_rope_head_dim qk_nope_head_dim v_head_dim mamba_chunk_size",
    8: "rotary_dim linear_key_head_dim linear_value_head_dim mamba_n_heads mamba_d_state",
    4: "num_hidden_layers num_attention_heads num_key_value_heads num_experts num_local_experts n_routed_experts",
    2: "num_experts_per_tok depth",
    1: "n_group topk_group",
}
SMALL = {name: size for size, names in SIZES.items() for name in names.split()}

_WINDOW = {"sliding_window": 16, "layer_types": ["sliding_attention", "full_attention"]}
TEN_FAMILIES = {
    "qwen3": {},
    "qwen3_moe": {},
    "mixtral": {},
    "gpt_oss": _WINDOW,
    "qwen3_5": {
        "layer_types": ["linear_attention", "full_attention"],
        "linear_num_key_heads": 2,
        "linear_num_value_heads": 4,
    },
    "lfm2": {"layer_types": ["conv", "full_attention"], "block_multiple_of": 64},
    "granitemoehybrid": {"layer_types": ["mamba", "attention"], "logits_scaling": 6.0, "residual_multiplier": 0.22},
    "gemma3": {**_WINDOW, "query_pre_attn_scalar": 16},
    "gemma4": {**_WINDOW, "global_head_dim": 32, "hidden_size_per_layer_input": 8, "final_logit_softcapping": 30.0},
    "mistral3": {},
}
"""The families that people train most, with the settings that give them the layer types of published checkpoints."""
SECTIONED_ROPE = ("qwen2_vl", "qwen2_5_vl", "glm4v", "glm46v", "glm_ocr")
"""These divide a head's rotary features among time, height and width, so the sections must shrink with the head."""


def build_tokenizer(template=TEMPLATE, special=("<|open|>",), plain=(), eos="<|end|>"):
    """Return a tokenizer with one token per byte."""
    names = ["<pad>", eos, "<bos>", *sorted(pre_tokenizers.ByteLevel.alphabet())]
    core = Tokenizer(models.BPE({name: index for index, name in enumerate(names)}, []))
    core.pre_tokenizer, core.decoder = pre_tokenizers.ByteLevel(add_prefix_space=False), decoders.ByteLevel()
    tokenizer = transformers.PreTrainedTokenizerFast(
        tokenizer_object=core, pad_token="<pad>", eos_token=eos, bos_token="<bos>"
    )
    tokenizer.add_tokens(list(special), special_tokens=True)
    tokenizer.add_tokens(list(plain))
    tokenizer.chat_template = template
    return tokenizer


def list_model_types():
    causal = modeling_auto.MODEL_FOR_CAUSAL_LM_MAPPING_NAMES.keys()
    multimodal = modeling_auto.MODEL_FOR_IMAGE_TEXT_TO_TEXT_MAPPING_NAMES.keys()
    return sorted((causal | multimodal) - modeling_auto.MODEL_FOR_MASKED_LM_MAPPING_NAMES.keys())


def get_auto_class(model_type):
    is_multimodal = model_type in modeling_auto.MODEL_FOR_IMAGE_TEXT_TO_TEXT_MAPPING_NAMES
    return transformers.AutoModelForImageTextToText if is_multimodal else transformers.AutoModelForCausalLM


def _shrink(config):
    names = {*vars(config), *config.attribute_map}
    settings = {name: size for name, size in SMALL.items() if name in names}
    for name in config.sub_configs:
        if (inner := getattr(config, name, None)) is not None:
            settings[name] = {"model_type": inner.model_type, **_shrink(inner)}
    return settings


def build_model(model_type, **text_settings):
    default = transformers.AutoConfig.for_model(model_type)
    assert not default.is_encoder_decoder
    settings = _shrink(default)
    text = settings.get("text_config", settings)
    if model_type in TEN_FAMILIES:
        text |= {"num_hidden_layers": 2, "num_key_value_heads": 2, "initializer_range": 0.1}
    if model_type == "gemma4":
        settings["vision_config"] = _shrink(transformers.Gemma4VisionConfig()) | {"position_embedding_size": 16}
    if model_type in SECTIONED_ROPE:
        text["rope_parameters"] = {"rope_type": "default", "rope_theta": 1e4, "mrope_section": [4, 2, 2]}
    if model_type == "qwen2_vl":
        settings["vision_config"]["embed_dim"] = 64
    text |= TOKEN_IDS | TEN_FAMILIES.get(model_type, {}) | text_settings
    config = transformers.AutoConfig.for_model(model_type, **settings)
    with torch.device("meta"):
        assert get_auto_class(model_type).from_config(config).num_parameters() < 3e6
    torch.manual_seed(0)
    return get_auto_class(model_type).from_config(config).eval()


def save_checkpoint(model_type, folder, tokenizer=None, dtype=None, **text_settings):
    """With a ``dtype``, the weights are stored as published ones are: a few vectors stay in float32."""
    model = build_model(model_type, **text_settings)
    for weight in model.parameters() if dtype else ():
        weight.data = weight.data.to(dtype) if weight.ndim > 1 else weight.data * 1.001
    model.save_pretrained(folder)
    (tokenizer or build_tokenizer()).save_pretrained(folder)
    return str(folder)

"""Tiny random models, one for each model family.

Each configuration exaggerates the family's special features so that they affect the output: sliding windows are
shorter than the sequences, soft caps are close to the attention scores, key heads are shared, and projections are
narrower than the layers.
"""

from __future__ import annotations

from typing import Any

import torch

from fairlead.models.loading.load import Base, prepare
from tests.tiny import CPU, build_tiny_tokenizer

HEADS = {"num_attention_heads": 4, "num_key_value_heads": 2, "head_dim": 8}
LLAMA = {"hidden_size": 32, "num_hidden_layers": 2, "intermediate_size": 48, **HEADS}
WINDOWS = {"sliding_window": 4, "layer_types": ["sliding_attention", "full_attention"]}
CAPS = {"final_logit_softcapping": 1.5, "attn_logit_softcapping": 0.5, "query_pre_attn_scalar": 8}

CONFIGS: dict[str, dict[str, Any]] = {
    "cohere": {**LLAMA, "logit_scale": 0.25},
    "gemma": LLAMA,
    "gemma2": {**LLAMA, **WINDOWS, **CAPS},
    "gemma3_text": {**LLAMA, **WINDOWS, "query_pre_attn_scalar": 8, "final_logit_softcapping": 1.5},
    "gpt2": {"n_embd": 32, "n_layer": 2, "n_head": 4, "scale_attn_by_inverse_layer_idx": True},
    "gpt_neox": {"hidden_size": 32, "num_hidden_layers": 2, "num_attention_heads": 4, "intermediate_size": 48},
    "granite": {**LLAMA, "logits_scaling": 3.0, "embedding_multiplier": 2.0, "residual_multiplier": 0.5},
    "llama": LLAMA,
    "mistral": {**LLAMA, "sliding_window": 4},
    "olmo2": LLAMA,
    "opt": {"hidden_size": 32, "word_embed_proj_dim": 16, "num_hidden_layers": 2, "num_attention_heads": 4,
            "ffn_dim": 48, "do_layer_norm_before": False},
    "phi": {**LLAMA, "partial_rotary_factor": 0.5},
    "phi3": {**LLAMA, "sliding_window": 4},
    "qwen2": LLAMA,
    "qwen3": {**LLAMA, **WINDOWS, "use_sliding_window": True},
    "smollm3": {**LLAMA, "no_rope_layers": [1, 0]},
    "gpt_neo": {"hidden_size": 32, "num_layers": 2, "num_heads": 4, "intermediate_size": 48, "window_size": 4,
                "attention_types": [[["global", "local"], 1]]},
}  # fmt: skip
"""The configuration for each `model_type`. The LM head is tied to the embeddings if the family ties them by default."""
WEIGHT_STD = 0.3
"""The standard deviation of the random weights. It gives logits and scores near 1, where soft caps matter."""


def build_plain_model(family: str, dtype: torch.dtype = torch.float32, seed: int = 0) -> Any:
    """Build an unmodified transformers model with random weights and its default attention implementation."""
    from transformers import AutoConfig, AutoModelForCausalLM

    token_ids = {"pad_token_id": 0, "bos_token_id": 1, "eos_token_id": 1}
    dropouts = {"attention_dropout": 0.0, "resid_pdrop": 0.0, "embd_pdrop": 0.0, "attn_pdrop": 0.0, "dropout": 0.0}
    defaults = AutoConfig.for_model(family).to_dict()
    disabled_dropouts = {name: value for name, value in dropouts.items() if name in defaults}
    config = AutoConfig.for_model(
        family, vocab_size=320, max_position_embeddings=256, **token_ids, **disabled_dropouts, **CONFIGS[family]
    )
    model = AutoModelForCausalLM.from_config(config).to(dtype)
    generator = torch.Generator().manual_seed(seed)
    with torch.no_grad():
        for parameter in model.parameters():
            noise = torch.randn(parameter.shape, generator=generator, dtype=torch.float64)
            parameter.copy_(noise * (WEIGHT_STD if parameter.dim() > 1 else 0.1) + (parameter.dim() == 1))
    return model


def build_prepared_base(family: str, dtype: torch.dtype = torch.float32, **options: Any) -> Base:
    return prepare(build_plain_model(family, dtype), build_tiny_tokenizer(), None, CPU, **options)


PACKED_FAMILIES = sorted(CONFIGS.keys() - {"gpt_neo"})

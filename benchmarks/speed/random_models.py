"""Models of about 100M random parameters, with the layer types and proportions of published families."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import torch
from transformers import AutoConfig, AutoModelForCausalLM, AutoTokenizer

_COMMON = {"hidden_size": 640, "num_hidden_layers": 12, "num_attention_heads": 8, "num_key_value_heads": 2}
CONFIGS: dict[str, dict[str, Any]] = {
    "gemma4_text": {
        "intermediate_size": 2048,
        "head_dim": 64,
        "global_head_dim": 128,
        "hidden_size_per_layer_input": 16,
        "vocab_size_per_layer_input": 49152,
        "num_kv_shared_layers": 4,
        "final_logit_softcapping": 30.0,
    },
    "gpt_oss": {
        "hidden_size": 384,
        "intermediate_size": 384,
        "num_hidden_layers": 8,
        "head_dim": 64,
        "num_local_experts": 16,
        "num_experts_per_tok": 4,
    },
    "qwen3_5_text": {
        "intermediate_size": 2048,
        "head_dim": 128,
        "linear_num_key_heads": 8,
        "linear_num_value_heads": 8,
        "linear_key_head_dim": 64,
        "linear_value_head_dim": 64,
        "tie_word_embeddings": True,
    },
}


def save_random_model(model_type: str, tokenizer_name: str, folder: Path) -> None:
    tokenizer = AutoTokenizer.from_pretrained(tokenizer_name)
    tokens = {name: getattr(tokenizer, name) for name in ("vocab_size", "bos_token_id", "eos_token_id")}
    config = AutoConfig.for_model(model_type, pad_token_id=0, **tokens, **_COMMON | CONFIGS[model_type])

    torch.manual_seed(0)
    model = AutoModelForCausalLM.from_config(config)
    model.to(torch.bfloat16).save_pretrained(folder)  # Checkpoints are published in this dtype.
    tokenizer.save_pretrained(folder)

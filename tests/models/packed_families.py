"""Builds a tiny model of a family."""

import torch

from tests.census.models import build_model

SHARED_KEYS = {
    "num_hidden_layers": 4,
    "layer_types": ["sliding_attention", "full_attention"] * 2,
    "num_kv_shared_layers": 2,
}
FAMILIES = {"gemma4": SHARED_KEYS, "gpt_oss": {}, "glm4": {}, "qwen2_5_vl": {}, "qwen3_vl": {}, "deepseek_v3": {}}


def build_family(family):
    model = build_model(family, **FAMILIES[family])
    for name, parameter in model.named_parameters():
        if name.endswith("sinks"):
            parameter.data = torch.linspace(-1, 3, len(parameter))
    return model

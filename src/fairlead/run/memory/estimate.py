"""Bounds the working memory of a model that cannot be traced, from the shapes of its weights.

The bounds are meant to be too high. That costs some speed, whereas a plan without activations would adjust nothing.
"""

from __future__ import annotations

from typing import Any, cast

from torch import nn

from fairlead.models.architecture import count_embeddings, get_text_prefix, list_fused_experts
from fairlead.models.heads import get_hidden_size
from fairlead.models.lora.targets import is_linear
from fairlead.models.roles import Models
from fairlead.run.memory.trace import Peaks

FLOAT32_BYTES = 4
COPIES = 3
"""How many tensors of a matmul's input and output size are kept: casts, norms, dropout and activation functions."""


def estimate_peaks(models: Models, rows: int, length: int) -> Peaks:
    """Return the peak memory of a forward and backward pass over ``rows`` of ``length`` tokens."""
    network = models.causal
    layer = estimate_layer_bytes(models, rows, length)
    layer_input = FLOAT32_BYTES * get_hidden_size(network) * rows * length
    kept = _count_layers(network) * (layer_input if models.uses_checkpointing else layer)
    logits = FLOAT32_BYTES * count_embeddings(network) * rows * length
    return Peaks(kept=kept, head=COPIES * logits, temporaries=2 * layer)


def estimate_layer_bytes(models: Models, rows: int, length: int) -> int:
    """Return the activations of an average layer. Unless rows are packed, attention is assumed to store its scores."""
    network = models.causal
    config = network.config.get_text_config()
    prefix = get_text_prefix(network)

    # The width of a matmul is its number of input and output values per token.
    total_width = 0
    for name, module in network.named_modules():
        is_text_linear = name.startswith(prefix) and is_linear(module)
        if is_text_linear and module is not network.get_output_embeddings() and ".lora_" not in name:
            total_width += sum(cast(nn.Linear, module).weight.shape)
    for weight in list_fused_experts(network).values():
        num_active_experts = getattr(config, "num_experts_per_tok", None) or len(weight)
        total_width += num_active_experts * sum(weight.shape[1:])

    attention_scores = 0 if models.forest else getattr(config, "num_attention_heads", 0) * length
    values_per_token = total_width // _count_layers(network) + attention_scores
    return COPIES * network.dtype.itemsize * values_per_token * rows * length


def _count_layers(network: Any) -> int:
    return network.config.get_text_config().num_hidden_layers

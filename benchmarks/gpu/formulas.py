"""Formulas for the operations of a pass and the bytes that decoding reads, and the nominal limits of devices.

This module does not import torch. Every figure can be computed by hand, as the tests do.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

FORWARD, LORA, FULL = "forward", "lora", "full"
"""The modes: no gradients, adapters on frozen weights, and full fine-tuning."""
PASSES = {FORWARD: 1, LORA: 2, FULL: 3}
"""The number of matmuls per weight matrix. LoRA's backward pass computes the input gradient but not the weight
gradient.
"""

NOMINAL = {
    "H200": (989.4, 4.8),
    "H100 PCIe": (756.0, 2.0),
    "H100 NVL": (835.5, 3.9),
    "H100": (989.4, 3.35),
    "A100-SXM4-80GB": (312.0, 2.039),
    "A100 80GB PCIe": (312.0, 1.935),
    "A100": (312.0, 1.555),
    "L40S": (362.05, 0.864),
    "RTX 4090": (165.2, 1.008),
}
"""Maps part of a device name to its data sheet figures: dense bf16 TFLOP/s with fp32 accumulation, and memory
bandwidth in TB/s. The first match is used.
"""


@dataclass(frozen=True, slots=True)
class Shape:
    """The dimensions of a Llama."""

    num_layers: int
    hidden_size: int
    num_heads: int
    num_key_value_heads: int
    intermediate_size: int
    vocab_size: int
    tied: bool = True

    @property
    def head_dim(self) -> int:
        return self.hidden_size // self.num_heads

    @property
    def layer_weights(self) -> int:
        """The number of matmul weights in all layers, excluding norms."""
        key_value = 2 * self.num_key_value_heads * self.head_dim
        attention = self.hidden_size * (2 * self.hidden_size + key_value)
        return self.num_layers * (attention + 3 * self.hidden_size * self.intermediate_size)

    @property
    def head_weights(self) -> int:
        return self.hidden_size * self.vocab_size

    @property
    def parameters(self) -> int:
        """The total number of parameters of the causal language model."""
        norms = (2 * self.num_layers + 1) * self.hidden_size
        return self.layer_weights + norms + self.head_weights * (1 if self.tied else 2)


SHAPES = {
    "tiny": Shape(2, 64, 4, 2, 128, 49152),
    "135M": Shape(30, 576, 9, 3, 1536, 49152),
    "1B": Shape(16, 2048, 32, 8, 8192, 128256),
    "8B": Shape(32, 4096, 32, 8, 14336, 128256, tied=False),
}
"""All but the first are those of SmolLM2, Llama 3.2 and Llama 3.1."""


def operations(shape: Shape, *, tokens: int, counted: int, pairs: int, mode: str) -> float:
    """Return the floating-point operations of one pass over a model.

        passes * (2 N tokens + 2 N_head counted) + (1 forward, 3 training) * 4 layers hidden pairs

    ``passes`` is 1 for forward, 2 for LoRA and 3 for full fine-tuning, which gives 2N, 4N and 6N per token. ``N`` is
    the number of layer weights, and ``N_head`` that of the output head, which runs only on the ``counted`` tokens.
    Attention needs two matmuls forward and four backward for each of the query-key ``pairs`` (a token attends to
    itself, and sliding windows are ignored). Recomputation, embeddings, norms and the adapters' own matmuls are not
    counted.
    """
    matmuls = PASSES[mode] * 2 * (shape.layer_weights * tokens + shape.head_weights * counted)
    attention = (1 if mode == FORWARD else 3) * 4 * shape.num_layers * shape.num_heads * shape.head_dim * pairs
    return float(matmuls + attention)


def key_value_bytes(shape: Shape, itemsize: int) -> int:
    """Return the cache size of one token, over all layers."""
    return 2 * shape.num_layers * shape.num_key_value_heads * shape.head_dim * itemsize


def decode_bytes(*, weights: int, key_value: int, prompts: Sequence[int], responses: Sequence[int]) -> int:
    """Return the bytes that decoding a batch must read after the first token, which comes from the prefill.

    Each further step reads the ``weights`` once, until the longest response ends. For each unfinished row, it also
    reads the keys and values of all earlier tokens, at ``key_value`` bytes per token. ``prompts`` and ``responses``
    are the lengths of the rows in tokens.
    """
    steps = max(responses) - 1
    cached_tokens = sum(
        (length - 1) * prompt + length * (length - 1) // 2 for prompt, length in zip(prompts, responses, strict=True)
    )
    return steps * weights + key_value * cached_tokens


def causal_pairs(length: int) -> int:
    """Return the number of query-key pairs in a row with causal attention."""
    return length * (length + 1) // 2


def nominal(device: str) -> tuple[float, float] | None:
    """Return the bf16 FLOP/s and the bytes per second of a device, or None if it is not listed."""
    for part, (tera_operations, tera_bytes) in NOMINAL.items():
        if part in device:
            return tera_operations * 1e12, tera_bytes * 1e12
    return None

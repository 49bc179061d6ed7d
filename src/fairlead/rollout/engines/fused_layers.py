"""Decodes one token per row through Llama-style layers with half as many torch calls as the model's own code.

With few rows, the overhead of the calls dominates, especially on GPUs. A layer is fused only if its bytecode equals
that of a known family (Llama, Mistral, Qwen 2 and 3, Gemma).
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from itertools import islice
from typing import Any

import torch
from torch import Tensor, nn

from fairlead.models import patches
from fairlead.models.fast.attention import NAME, get_cache_argument
from fairlead.models.fast.kernels import get_forward_code, is_gated_mlp, supports_rotary_kernel
from fairlead.ops.attention import decode
from fairlead.rollout.engines.frozen_weights import FrozenWeights
from fairlead.rollout.engines.layer_step import LayerParts, compute_layer
from fairlead.rollout.engines.packed_linear import (
    Cast,
    Matmul,
    build_packed_matmul,
    build_plain_matmul,
    can_copy_int8,
    is_int8,
    is_linear,
    is_packable,
    is_tiled,
    is_too_large,
    merge_lora_weights,
)
from fairlead.rollout.engines.slots import PromptWriter

PARTS = ("self_attn", "mlp", "input_layernorm", "post_attention_layernorm")
PROJECTIONS = ("q_proj", "k_proj", "v_proj", "o_proj")
GATED = ("gate_proj", "up_proj", "down_proj")


@contextmanager
def fuse_for_decoding(
    network: Any, dtype: torch.dtype | None = None, frozen: FrozenWeights | None = None, cast: Cast = Tensor.to
) -> Iterator[None]:
    """Temporarily replace the forward method of each fusible layer by a `FusedDecoderLayer`.

    With a ``dtype``, the layers compute in it and use their weights in place, except that ``frozen`` keeps copies for
    a small 8-bit network. Without one, they compute in fp32 on the CPU and use repacked copies of the weights. Enter
    this before `prepack_linears`, which handles the remaining linear layers.
    """
    if dtype is not None and not _decodes_int8_from_copies(network, dtype):
        frozen = None
    implementation = network.config.get_text_config()._attn_implementation
    fits = is_packable if dtype is None else _is_linear_or_quantised
    layers = [module for module in network.modules() if is_fusible(module, implementation, fits)]
    if dtype is None and is_too_large(network):
        layers = []
    with patches.replace_forwards({layer: FusedDecoderLayer(layer, dtype, frozen, cast) for layer in layers}):
        yield


def fuse_first_layer(network: Any, dtype: torch.dtype | None) -> AbstractContextManager[None]:
    """Fuse one layer, which is enough for a check: all have the same code. Only 8-bit weights are copied."""
    implementation = network.config.get_text_config()._attn_implementation
    layers = islice((m for m in network.modules() if is_fusible(m, implementation, _is_linear_or_quantised)), 1)
    compute_dtype = dtype or network.dtype
    frozen = FrozenWeights() if _decodes_int8_from_copies(network, compute_dtype) else None
    return patches.replace_forwards({layer: FusedDecoderLayer(layer, compute_dtype, frozen) for layer in layers})


def _decodes_int8_from_copies(network: Any, dtype: torch.dtype) -> bool:
    return dtype == torch.float32 and next(network.parameters()).is_cpu and can_copy_int8(network)


def _is_linear_or_quantised(module: Any) -> bool:
    is_quantised = type(getattr(module, "weight", None)).__name__ in ("Params4bit", "Int8Params")
    return is_linear(module) or is_quantised


def is_fusible(layer: Any, implementation: str, fits: Callable[[Any], bool] = is_packable) -> bool:
    """Return whether `FusedDecoderLayer` can compute a module.

    ``implementation`` is the model's attention implementation, and ``fits`` checks each linear layer.
    """
    if implementation != NAME or patches.is_replaced(layer) or not all(hasattr(layer, part) for part in PARTS):
        return False
    attention = layer.self_attn
    mlp = layer.mlp
    return (
        get_forward_code(type(layer)) == _get_llama_layer_code()
        and get_forward_code(type(attention)) in _get_window_readers()
        and supports_rotary_kernel(type(attention))
        and is_gated_mlp(mlp)
        and all(fits(getattr(attention, name)) for name in PROJECTIONS)
        and all(fits(getattr(mlp, name)) for name in GATED)
    )


class FusedDecoderLayer:
    """The forward method of a fusible layer for single tokens. Prompts go through the layer's own method."""

    def __init__(
        self, layer: Any, dtype: torch.dtype | None = None, frozen: FrozenWeights | None = None, cast: Cast = Tensor.to
    ) -> None:
        self._cast = cast
        self._original_forward = layer.forward
        self._layer = layer
        self._attention = layer.self_attn
        self._window = _get_window_readers()[get_forward_code(type(self._attention))](self._attention)
        self._cache = get_cache_argument(type(layer))
        self._dtype = dtype
        self._frozen = frozen
        self._parts: LayerParts | None = None

    def __call__(self, hidden_states: Tensor, **kwargs: Any) -> Tensor:
        step = kwargs.get("cache_attention")
        if kwargs.get("forest") is not None or isinstance(step, PromptWriter) or hidden_states.shape[1] > 1:
            return self._original_forward(hidden_states, **kwargs)
        states = hidden_states[:, 0]
        cos, sin = kwargs["position_embeddings"]
        if cos.shape[-1] != self._attention.head_dim:  # The model rotates only a part of each head.
            return self._original_forward(hidden_states, **kwargs)
        index = self._attention.layer_idx
        parts = self.get_parts(len(states))

        def attend(query: Tensor, key: Tensor, value: Tensor) -> Tensor:
            if step is not None:
                return step(index, query, key, value, parts.scaling, self._window, None)
            keys, values = kwargs[self._cache].update(key, value, index)
            return decode(query, keys, values, kwargs["attention_mask"], parts.scaling, self._window, None)

        return compute_layer(parts, states, cos, sin, attend)[:, None]

    def get_parts(self, rows: int) -> LayerParts:
        """Return the layer's parts. They are built for the first number of rows."""
        if self._parts is None:
            self._parts = self._collect_parts(self._build_matmuls(rows))
        return self._parts

    def _collect_parts(self, matmuls: list[Matmul]) -> LayerParts:
        layer = self._layer
        attention = self._attention
        (qkv, out, gate_up, down) = matmuls
        has_head_norms = hasattr(attention, "q_norm")
        return LayerParts(
            attention_norm=layer.input_layernorm,
            qkv=qkv,
            query_norm=attention.q_norm if has_head_norms else None,
            key_norm=attention.k_norm if has_head_norms else None,
            out=out,
            mlp_norm=layer.post_attention_layernorm,
            gate_up=gate_up,
            activation=layer.mlp.act_fn,
            down=down,
            num_heads=attention.q_proj.out_features // attention.head_dim,
            num_key_heads=attention.k_proj.out_features // attention.head_dim,
            scaling=attention.scaling,
        )

    def _build_matmuls(self, rows: int) -> list[Matmul]:
        attention = self._attention
        mlp = self._layer.mlp
        groups = (
            [attention.q_proj, attention.k_proj, attention.v_proj],
            [attention.o_proj],
            [mlp.gate_proj, mlp.up_proj],
            [mlp.down_proj],
        )
        return [self._build_matmul(group, rows) for group in groups]

    def _build_matmul(self, linears: list[nn.Module], rows: int) -> Matmul:
        may_copy = self._dtype is None or all(map(is_int8, linears))
        if may_copy and self._frozen is not None and (matmul := self._frozen.build_matmul(linears)):
            return matmul
        if self._dtype is None:
            return _concatenate_weights(linears, rows)
        return _concatenate_outputs(linears, self._dtype, self._cast)


def _concatenate_outputs(linears: list[nn.Module], dtype: torch.dtype, cast: Cast) -> Matmul:
    """Return a function that applies several linear layers to one input and concatenates their outputs."""
    matmuls = [
        build_plain_matmul(each, dtype, cast) if is_linear(each) or is_tiled(each, dtype) else each for each in linears
    ]

    def apply_all(states: Tensor) -> Tensor:
        states = states.to(dtype)
        outputs = [matmul(states) for matmul in matmuls]
        return torch.cat(outputs, -1) if len(outputs) > 1 else outputs[0]

    return apply_all


def _concatenate_weights(linears: list[nn.Module], rows: int) -> Matmul:
    """Return the same function as a single matmul with a copy of the concatenated weights."""
    parameters = [merge_lora_weights(linear) for linear in linears]
    biases = [bias for _, bias in parameters if bias is not None]
    weight = torch.cat([weight for weight, _ in parameters]) if len(parameters) > 1 else parameters[0][0]
    return build_packed_matmul(weight, torch.cat(biases) if biases else None, rows)


@functools.cache
def _get_llama_layer_code() -> Any:
    from transformers.models.llama.modeling_llama import LlamaDecoderLayer

    return get_forward_code(LlamaDecoderLayer)


@functools.cache
def _get_window_readers() -> dict[Any, Callable[[Any], int | None]]:
    """Map the bytecode of each known attention class to a function that returns its sliding window."""
    from transformers.models.llama.modeling_llama import LlamaAttention
    from transformers.models.mistral.modeling_mistral import MistralAttention
    from transformers.models.qwen2.modeling_qwen2 import Qwen2Attention
    from transformers.models.qwen3.modeling_qwen3 import Qwen3Attention

    return {
        get_forward_code(LlamaAttention): lambda _: None,
        get_forward_code(MistralAttention): lambda module: getattr(module.config, "sliding_window", None),
        get_forward_code(Qwen2Attention): lambda module: module.sliding_window,
        get_forward_code(Qwen3Attention): lambda module: module.sliding_window,
    }

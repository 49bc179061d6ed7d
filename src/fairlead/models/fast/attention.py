"""Attention for packed rows with shared prefixes, registered as a transformers attention implementation.

There are four backends. `sdpa` makes one scaled dot-product call per segment, `flex` and `flash` run on GPUs, and
`eager` uses a dense mask. Only `eager` materialises the mask of a whole row. A model that fails the check in
`packing_check` falls back to padded rows and its own attention.
"""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Iterator
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional as F

from fairlead.errors import ConfigError, ModelError
from fairlead.models.architecture import is_multimodal
from fairlead.models.fast import gpu_attention, opaque_attention, recurrent, varlen
from fairlead.models.fast.attention_check import PATH, Variant, try_compiled
from fairlead.models.fast.fast_paths import FastPaths
from fairlead.models.fast.forest import Forest
from fairlead.models.fast.varlen import Span, Varlen
from fairlead.ops.attention import attend, decode, explicit_attention
from fairlead.ops.compilation import create_handle, mark_varying
from fairlead.types import TokenBatch
from fairlead.utils import devices

NAME = "fairlead"
PACKABLE_LAYERS = frozenset({"attention", "full_attention", "sliding_attention"})
"""The values in a configuration's `layer_types` that stand for ordinary attention."""

NATIVE = {"sdpa": "sdpa", "eager": "eager", "flex": "flex_attention", "flash": "flash_attention_2"}
"""transformers' name for each value of `model.attention`, for models that are not packed."""


def can_pack(config: Any) -> bool:
    """Forecast from a configuration whether its model will be packed. For a loaded model, a check decides."""
    return (PACKABLE_LAYERS | recurrent.LAYER_TYPES).issuperset(list_layer_types(config))


def list_layer_types(config: Any) -> list[str]:
    """Return the type of each layer, or nothing if the configuration does not distinguish them."""
    text = config.get_text_config()
    return list(getattr(text, "layer_types", None) or getattr(text, "layers_block_type", ()))


def has_attention_interface(model: Any) -> bool:
    """Return whether the text model looks up its attention function in transformers' registry."""
    can_set = getattr(_get_text_model(model), "_can_set_attn_implementation", None)
    return can_set is not None and can_set()


def get_plain_name(config: Any) -> str:
    """Return the attention of transformers that suits a configuration. SDPA has no soft cap."""
    return "eager" if getattr(config.get_text_config(), "attn_logit_softcapping", None) else "sdpa"


def _choose_plain_name(model: Any) -> str:
    """Prefer SDPA, because eager attention overflows in float16 on models with large scores, such as Qwen2.5-1.5B."""
    return get_plain_name(model.config) if _get_text_model(model)._supports_sdpa else "eager"


def use_plain_attention(model: Any) -> contextlib.AbstractContextManager[None]:
    """Temporarily select transformers' own attention, which the model's forward method and `generate` expect."""
    if not has_attention_interface(model):
        return contextlib.nullcontext()
    return use_implementation(model, _choose_plain_name(model))


def _get_text_model(model: Any) -> Any:
    return model.get_decoder() if is_multimodal(model.config) else model


def _select(model: Any, implementation: str) -> None:
    """Set the attention of the text model. A vision tower keeps its own."""
    register()
    _get_text_model(model).set_attn_implementation(implementation)


@contextlib.contextmanager
def use_implementation(model: Any, implementation: str) -> Iterator[None]:
    """Select an attention implementation temporarily."""
    previous = model.config.get_text_config()._attn_implementation
    _select(model, implementation)
    try:
        yield
    finally:
        _select(model, previous)


def install(model: Any, way: str, device: torch.device, *, packed: bool = True) -> bool:
    """Install packed attention if ``packed`` is set and the model accepts it, and return whether it does.

    Otherwise the model uses transformers' implementation of ``way``, and rows must be padded. Raises ConfigError if
    the device or the model does not support ``way``.
    """
    require_device(way, device)
    devices.configure_attention(device)
    model_type = model.config.model_type
    config = model.config.get_text_config()
    packed = packed and has_attention_interface(model)
    if packed:
        _select(model, NAME)
    elif way == "auto" and config._attn_implementation == NAME:
        _select(model, _choose_plain_name(model))
    elif way != "auto" and config._attn_implementation != NATIVE[way]:
        with contextlib.suppress(ValueError, ImportError):  # Some families raise an error, and others only warn.
            _select(model, NATIVE[way])
        if config._attn_implementation != NATIVE[way]:
            raise ConfigError(
                f"model.attention={way} is not supported by {model_type}", hint="set model.attention=auto"
            )
    return packed


def require_device(way: str, device: torch.device) -> None:
    """Raise ConfigError if the backend that `model.attention` names is not available on this device."""
    reasons = {
        "flex": "torch has no backward pass for flex attention on this device",
        "flash": "flash attention runs on CUDA devices only",
    }
    if way in reasons and not devices.has_cuda_kernels(device):
        raise ConfigError(f"model.attention={way} on {device}: {reasons[way]}", hint="set model.attention=auto")


def build_attention_arguments(batch: TokenBatch, way: str = "auto", paths: FastPaths | None = None) -> dict[str, Any]:
    """Return the keyword arguments that a model with packed attention needs in addition to tokens and positions."""
    return pass_forest(Forest.of(batch, way, paths))


def pass_forest(forest: Forest | Varlen) -> dict[str, Any]:
    """Return the keyword arguments with which a model hands ``forest`` on to packed attention."""
    device = forest.keys.device if isinstance(forest, Varlen) else forest.position_ids.device
    # transformers passes a 4-D mask through unchanged. Packed attention ignores it and reads the forest instead.
    placeholder = torch.zeros(1, 1, 1, 1, dtype=torch.bool, device=device)
    return {"attention_mask": placeholder, "forest": forest}


def prepare_for_compiler(forest: Forest | Varlen, *, uses_varlen: bool) -> Varlen | Tensor:
    """Return what a compiled layer gets in place of the forest: tensors, so that no layout needs its own graph."""
    from torch.fx.experimental.sym_node import DynamicInt

    if isinstance(forest, Forest):
        if not (uses_varlen and forest.paths.allows(PATH)):
            return create_handle(functools.partial(_attend_to_forest, forest))
        forest = forest.varlen
    for tensor in forest.tensors:
        mark_varying(tensor, 0)
    return forest._replace(longest=DynamicInt(max(2, forest.longest)))


def forest_attention(
    module: torch.nn.Module,
    query: Tensor,
    key: Tensor,
    value: Tensor,
    attention_mask: Tensor | None,
    dropout: float = 0.0,
    scaling: float | None = None,
    sliding_window: int | None = None,
    softcap: float | None = None,
    forest: Forest | Varlen | Tensor | None = None,
    cache_attention: Callable[..., Tensor | None] | None = None,
    s_aux: Tensor | None = None,
    **_: Any,
) -> tuple[Tensor, None]:
    """Compute attention [B, T, heads, D] from ``query`` [B, heads, T, D] and ``key``, ``value`` [B, key heads, T',
    D].

    ``forest`` describes the packed rows, in any form of `prepare_for_compiler`. Without it, during decoding, the
    boolean ``attention_mask`` [B, 1, T, T'] marks the visible keys, and a sliding window counts back from the last key.
    With ``softcap``, the scores become softcap * tanh(score / softcap). ``s_aux`` [heads] is transformers' name for
    sinks, which are scores that take part in the softmax but have no value.
    """
    if query.dtype != value.dtype:  # Under autocast, RoPE may have upcast the queries and keys.
        query = query.to(value.dtype)
    value_width = value.shape[3]
    if value_width < key.shape[3]:  # Latent attention has narrower values, which most fused kernels do not support.
        value = F.pad(value, (0, key.shape[3] - value_width))
    options = (scaling, sliding_window, softcap, s_aux)

    output = None
    if cache_attention is not None:  # The sampler stores the keys, and computes the result if it decodes a token.
        output = cache_attention(module.layer_idx, query, key, value, *options)
    if output is None:
        key = key.to(value.dtype)
        if forest is None:
            output = decode(query, key, value, attention_mask, *options)
        elif isinstance(forest, Varlen):
            output = varlen.attend(query, key, value, forest, scaling, sliding_window)
        elif isinstance(forest, Tensor):
            states = [query, key, value] if s_aux is None else [query, key, value, s_aux]
            output = opaque_attention.attend(states, forest, dropout, scaling, sliding_window, softcap)
        else:
            output = _attend_to_forest(forest, query, key, value, dropout, *options)

    if value_width < output.shape[3]:
        output = output[..., :value_width]
    return output.transpose(1, 2).contiguous(), None


def _attend_to_forest(
    forest: Forest,
    query: Tensor,
    key: Tensor,
    value: Tensor,
    dropout: float,
    scaling: float | None,
    window: int | None,
    softcap: float | None,
    sinks: Tensor | None,
) -> Tensor:
    has_sinks = sinks is not None
    backend = _choose_backend(forest, value, dropout, softcap=softcap, has_sinks=has_sinks)
    if backend in ("flex", "flash"):
        shape = (query.shape[1], key.shape[1], key.shape[3])
        variant = Variant(backend, *shape, value.dtype, scaling, window, softcap, has_sinks)
        if (output := try_compiled(variant, (query, key, value), forest, attend, sinks)) is not None:
            forest.backends.add(backend)
            return output

    forest.backends.add("eager" if backend == "eager" else "sdpa")
    groups = query.shape[1] // key.shape[1]
    if groups > 1:
        key = key.repeat_interleave(groups, 1)
        value = value.repeat_interleave(groups, 1)
    if backend == "eager":
        return explicit_attention(query, key, value, forest.dense(window), dropout, scaling, softcap, sinks)
    return _attend_by_segments(query, key, value, forest, dropout, scaling, window, softcap, sinks)


def _choose_backend(
    forest: Forest, value: Tensor, dropout: float, *, softcap: float | None = None, has_sinks: bool = False
) -> str:
    """Return the requested backend or, for "auto", the fastest one that supports these heads."""
    is_half = value.dtype in (torch.float16, torch.bfloat16)
    suits_flash = varlen.supports(value, dropout=dropout, softcap=softcap, has_sinks=has_sinks)
    if forest.way != "eager" and not forest.paths.allows(PATH):
        return "sdpa"
    if forest.way == "auto":
        if not devices.has_cuda_kernels(value.device) or value.dtype == torch.float64:
            return "sdpa"
        if devices.has_only_fast_fp16(value.device):
            forest.paths.disable(PATH, "only SDPA uses the tensor cores of this GPU", quiet=True)
            return "sdpa"
        if suits_flash:
            return "flash"
        return "flex" if not dropout and gpu_attention.has_flex(value) else "sdpa"
    if forest.way == "flash" and not is_half:
        raise ModelError(
            f"model.attention=flash needs float16 or bfloat16, but this model computes in {str(value.dtype)[6:]}",
            hint="set model.dtype to auto or bfloat16, or set model.attention=flex",
        )
    if forest.way == "flash" and not suits_flash:  # The other kernels compute the same function.
        return _choose_backend(replace(forest, way="auto"), value, dropout, softcap=softcap, has_sinks=has_sinks)
    if forest.way == "flex" and (dropout or not gpu_attention.has_flex(value)):
        raise ModelError(
            f"model.attention=flex needs a head size of at least {gpu_attention.MIN_HEAD_DIM} and no "
            "attention dropout, "
            f"but this model has a head size of {value.shape[-1]} and a dropout of {dropout}",
            hint="set model.attention=auto",
        )
    return forest.way


def _attend_by_segments(
    query: Tensor,
    key: Tensor,
    value: Tensor,
    forest: Forest,
    dropout: float,
    scaling: float | None,
    window: int | None,
    softcap: float | None,
    sinks: Tensor | None,
) -> Tensor:
    """Compute attention with one call per segment, over the segment and its prefix."""
    queries, keys, values = (forest.pieces(states) for states in (query, key, value))
    out_rows: list[list[Tensor]] = [[] for _ in forest.cuts]
    for index, segment in enumerate(forest.segments):
        row = segment.row
        spans = (*segment.path, segment.span)
        mask = forest.mask(index, window)
        out_rows[row].append(
            attend(
                _join(queries[row], (segment.span,)),
                _join(keys[row], spans),
                _join(values[row], spans),
                mask,
                dropout,
                scaling,
                softcap,
                sinks,
                causal=mask is None,
            )
        )
    width = query.shape[2]
    # The parts are stored token-major, which is also what the output projection reads, so this needs only one copy.
    rows = [torch.cat([part.transpose(1, 2) for part in parts], dim=1) for parts in out_rows]
    rows = [F.pad(row, (0, 0, 0, 0, 0, width - row.shape[1])) if row.shape[1] < width else row for row in rows]
    return (torch.cat(rows) if len(rows) > 1 else rows[0]).transpose(1, 2)


def _join(pieces: dict[int, tuple[Tensor, int]], spans: tuple[Span, ...]) -> Tensor:
    """Concatenate the pieces that cover ``spans`` along the token dimension."""
    parts: list[Tensor] = []
    for start, end in spans:
        while start < end:
            piece, start = pieces[start]
            parts.append(piece)
    return torch.cat(parts, dim=2) if len(parts) > 1 else parts[0]


def register() -> None:
    """Register packed attention with transformers under `NAME`. This must happen before a model uses it."""
    from transformers import AttentionInterface

    AttentionInterface.register(NAME, forest_attention)

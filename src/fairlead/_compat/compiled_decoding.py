"""The released names of compiled decoding on CPUs, which was no faster. They give the same results uncompiled."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from typing import Any

PATH = "compiled_decoding"
MIN_WORK = 2e9
MIN_COMPILED = 0.7
ROWS, KEYS, SLOTS, CAPACITY = 17, 131, 23, 167


def use_compiled_layers(models: Any, network: Any, max_new_tokens: int) -> AbstractContextManager[bool]:
    return nullcontext(False)


def compute_cached_layer(parts: Any, states: Any, cos: Any, sin: Any, cache: Any, places: Any, mask: Any) -> Any:
    from fairlead.ops.attention import decode
    from fairlead.rollout.engines.layer_step import compute_layer

    def attend(query: Any, key: Any, value: Any) -> Any:
        for cached, new in zip(cache, (key, value), strict=True):
            cached.flatten(0, -2).index_copy_(0, places, new.flatten(0, -2))
        keys, values = cache[:, : len(mask), :, : mask.shape[1]]
        return decode(query, keys, values, mask[:, None, None], parts.scaling, None, None)

    return compute_layer(parts, states, cos, sin, attend)


def get_compiled_layer() -> Callable[..., Any]:
    return compute_cached_layer


def make_opaque(matmul: Callable[..., Any], width: int) -> Callable[..., Any]:
    return matmul

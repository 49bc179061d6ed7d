"""Decides whether decoding on a CPU uses compiled layers, and compiles and checks them."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

import torch

from fairlead.models.fast.fast_paths import require_close
from fairlead.models.roles import Models
from fairlead.rollout.engines.fused_layers import FusedDecoderLayer
from fairlead.rollout.engines.layer_step import compute_layer, get_compiled_layer
from fairlead.rollout.engines.slots import Band, DecodingStep, SlotCache

PATH = "compiled_decoding"
MIN_WORK = 2e9
"""The product of planned responses, their length limit, layers and hidden size from which the time saved exceeds the
half minute that compiling takes. SmolLM2-135M reaches it with 900 responses of up to 128 tokens.
"""
ROWS = 17
KEYS = 131
SLOTS = 23
CAPACITY = 167
"""The sizes for which the code is generated. They are fixed, so that a resumed run gets the same code and bits."""


def is_long_run(models: Models, max_new_tokens: int) -> bool:
    config = models.causal.config.get_text_config()
    return models.planned_responses * max_new_tokens * config.num_hidden_layers * config.hidden_size >= MIN_WORK


@contextmanager
def use_compiled_layers(models: Models, network: Any, max_new_tokens: int) -> Iterator[bool]:
    """Yield whether the fused layers of ``network`` may run compiled. Inside, compiling again is an error."""
    layers = [module.forward for module in network.modules() if isinstance(module.forward, FusedDecoderLayer)]
    config = network.config.get_text_config()
    is_long = is_long_run(models, max_new_tokens)
    is_float32 = models.device.type == "cpu" and (models.multiplies_in or network.dtype) == torch.float32
    if not (layers and is_long and is_float32 and models.fast_paths.check(PATH, partial(_compile, layers[0], config))):
        yield False
        return
    with torch.compiler.set_stance("fail_on_recompile"):
        yield True


def _compile(layer: FusedDecoderLayer, config: Any) -> None:
    """Compile a layer for any number of rows and keys, and compare it with eager execution on random inputs."""
    parts, traceable_parts = layer.get_parts(ROWS)
    size = getattr(config, "head_dim", None) or config.hidden_size // parts.num_heads
    generator = torch.Generator().manual_seed(0)
    sample = partial(torch.randn, generator=generator, dtype=torch.float32)
    cache = SlotCache(1, SLOTS, CAPACITY)
    cache.write(0, *sample(2, SLOTS, parts.num_key_heads, CAPACITY, size))
    positions = torch.randint(KEYS, (ROWS,), generator=generator)
    step = DecodingStep(cache, positions, [Band(slice(0, ROWS), 1, KEYS)], is_compiled=True)
    states = sample(ROWS, config.hidden_size)
    angles = sample(ROWS, 1, size)
    inputs = (states, angles.cos(), angles.sin(), *(step.get_compiled_inputs(0, None) or ()))
    for tensor, dimensions in zip(inputs, ([0], [0], [0], [1, 3], [0], [0, 1]), strict=True):
        torch._dynamo.mark_dynamic(tensor, dimensions)
    actual = get_compiled_layer()(traceable_parts, *inputs)
    written = cache.states
    attend = partial(step, 0, scaling=parts.scaling, window=None, softcap=None)
    expected = compute_layer(parts, states, angles.cos(), angles.sin(), attend)
    is_rounded = torch.get_float32_matmul_precision() != "highest"
    require_close(actual - states, expected - states, is_half=is_rounded)
    require_close(written, cache.states, is_half=is_rounded)

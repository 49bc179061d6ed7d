"""Decides whether a run is long enough to repay the compilation of its layers."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import replace
from typing import Any, Literal

from fairlead.config import Recipe
from fairlead.data.rendering.render import Renderer
from fairlead.models.fast.fast_paths import COMPILED_LAYERS
from fairlead.models.roles import Models
from fairlead.run.memory.texts import tokenize_sample
from fairlead.run.settings.defaults import count_steps
from fairlead.types import RoundSizes
from fairlead.utils import devices

COMPILE_SECONDS = 30.0
"""About the time that compiling takes with an empty cache. A full one is not counted on, because the same command
should give the same model whatever ran before it.
"""
SAVED_BYTES = 400
"""The memory traffic that a compiled layer saves in training, per token and element of its hidden state."""
DECODING_COMPILE_SECONDS = 10.0
"""About the time that compiling the layers for decoding takes, which needs no backward pass."""
SAVED_STEP_SECONDS = 2e-5
"""The time that a compiled layer saves in a decoding step. It has about ten fewer kernels, which are all small."""
SAMPLE_SIZE = 64


def choose_compilation(
    recipe: Recipe,
    models: Models,
    renderer: Renderer,
    records: Sequence[Any],
    sampling: RoundSizes | None,
    num_ranks: int,
) -> bool:
    """Resolve `model.compile`. The decision is recorded, and a resumed run keeps it."""
    paths = models.fast_paths
    if recipe.model.compile != "auto":
        return recipe.model.compile and paths.allows(COMPILED_LAYERS)
    if not devices.has_cuda_kernels(models.device) or models.is_encoder:
        return False

    if COMPILED_LAYERS not in paths.as_dict():
        tokens_per_rank = _count_trained_tokens(recipe, renderer, records, sampling) / num_ranks
        gain = _estimate_saved_seconds(models, tokens_per_rank) - COMPILE_SECONDS
        if sampling is not None:
            gain += _estimate_decoding_gain(models, _count_decoding_steps(recipe, len(records), sampling))
        if gain < 0:
            paths.disable(COMPILED_LAYERS, "the run is too short to repay it", quiet=True)
    return paths.allows(COMPILED_LAYERS)


def compile_for_sampling(models: Models, setting: bool | Literal["auto"], num_steps: float) -> None:
    """Resolve `model.compile` for a model that only samples, in about ``num_steps`` decoding steps."""
    is_repaid = devices.has_cuda_kernels(models.device) and _estimate_decoding_gain(models, num_steps) > 0
    models.backend = replace(models.backend, compiles=is_repaid if setting == "auto" else setting)


def _count_decoding_steps(recipe: Recipe, num_records: int, sampling: RoundSizes) -> float:
    """A round lasts as long as its longest response, which is usually at the limit."""
    round_prompts = num_records if sampling.prompts == "all" else sampling.prompts
    steps_per_round = sampling.epochs * max(1, round_prompts / recipe.train.batch_size)
    return count_steps(recipe, num_records) / steps_per_round * sampling.max_new_tokens


def _estimate_decoding_gain(models: Models, num_steps: float) -> float:
    num_layers = models.causal.config.get_text_config().num_hidden_layers
    return num_steps * num_layers * SAVED_STEP_SECONDS - DECODING_COMPILE_SECONDS


def _count_trained_tokens(
    recipe: Recipe, renderer: Renderer, records: Sequence[Any], sampling: RoundSizes | None
) -> float:
    sample = records[:: math.ceil(len(records) / SAMPLE_SIZE)]
    sizes = [tree.num_tokens for tree in tokenize_sample(renderer, sample, sampling)]
    row_tokens = sum(sizes) / len(sizes) if sizes else renderer.max_length  # Rows of plain text are always full.
    return count_steps(recipe, len(records)) * min(recipe.train.batch_size, len(records)) * row_tokens


def _estimate_saved_seconds(models: Models, num_tokens: float) -> float:
    config = models.causal.config.get_text_config()
    elements_per_token = config.num_hidden_layers * config.hidden_size
    return num_tokens * elements_per_token * SAVED_BYTES / devices.estimate_bandwidth(models.device)

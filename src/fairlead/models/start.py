"""Loads the model that a recipe starts from: a folder, a run or a Hub ID, or a new model from scratch."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch

from fairlead.config import ModelSection, QuantizeSection
from fairlead.errors import ConfigError
from fairlead.models.architecture import is_encoder, require_supported
from fairlead.models.fast.device_checks import check_float16
from fairlead.models.fast.fast_paths import FastPaths
from fairlead.models.heads import RewardHeads
from fairlead.models.loading import fp8, quantize
from fairlead.models.loading.folders import is_adapter, resolve_folder
from fairlead.models.loading.load import Base, load_causal, open_start, prepare
from fairlead.models.loading.mapped import read_mapped
from fairlead.models.loading.reward_start import describe_head, load_encoder, read_score
from fairlead.models.loading.scratch import build
from fairlead.models.loading.shared_weights import share_weights
from fairlead.models.loading.streaming import ShardTarget, stream_layers
from fairlead.models.lora.saved import StartAdapter, is_for_text_model, warn_if_untrained
from fairlead.models.merge.for_sharding import read_merged
from fairlead.models.precision import choose_dtype, tries_float16
from fairlead.results.diagnostics.outcome import warn_if_unusable
from fairlead.utils.devices import release_memory

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase


def load_base(
    section: ModelSection,
    tokenizer: PreTrainedTokenizerBase,
    template: str | None,
    *,
    seed: int,
    device: torch.device,
    in_shards: bool = False,
    role: str = "policy",
    reward_heads: RewardHeads | None = None,
    fast_paths: FastPaths | None = None,
    text_only: bool = False,
    frozen: bool = False,
    shared: bool = False,
) -> Base:
    """Load the model that a recipe names. ``tokenizer`` and ``template`` come from `load_recipe_tokenizer`.

    Args:
        in_shards: leave the weights on the CPU, for each rank to take its shards.
        role: "reward" also accepts encoders and sequence classifiers, and keeps a head that fits ``reward_heads``.
        fast_paths: the decisions made so far.
        text_only: see `get_language_model_class`.
        frozen: the weights are not trained, so `model.dtype=auto` may choose half precision.
        shared: see `share_weights`.
    """
    paths = fast_paths or FastPaths()
    dtype = choose_dtype(section, device, frozen=frozen)
    if tries_float16(section, device) and not paths.allows("float16"):
        dtype = torch.float32
    place = ShardTarget(device, dtype) if in_shards else None
    if in_shards and section.quantize is not None:
        quantize.build_bnb_config(section.quantize, device)  # This fails early if bitsandbytes does not work.
    prepare_model = partial(prepare, way=section.attention, kernel=section.kernels, place=place, fast_paths=paths)
    if section.scratch is not None:
        return prepare_model(build(section.scratch, tokenizer, seed, dtype), tokenizer, None, device)

    warn_if_unusable(section.path or "")
    saved = open_start(section)
    if is_adapter(saved.origin):
        warn_if_untrained(Path(saved.origin))
    start = find_start_adapter(section)
    origin = saved.origin
    if start is not None:  # The adapter stays apart, so only its base is loaded here.
        origin = saved.chain[1]

    config = saved.config
    require_supported(config, saved.origin, role)
    if is_encoder(config) and section.quantize is not None:
        raise ConfigError(f"{origin} is an encoder, which Fairlead does not quantise", hint="remove model.quantize")
    text_only = text_only or (is_adapter(saved.origin) and is_for_text_model(Path(saved.origin), config))
    needs_head = role != "reward"

    def read(dtype: torch.dtype) -> Any:
        if is_encoder(config):
            return load_encoder(origin, reward_heads, dtype, device, seed)
        if in_shards:
            options = {"text_only": text_only, "needs_head": needs_head}
            mapped = _read_for_shards(origin, config, section, ShardTarget(device, dtype), paths, **options)
            if mapped is not None:
                return mapped
        target = device if place is None else None
        load = partial(load_causal, origin, dtype, target, section.quantize, text_only=text_only, needs_head=needs_head)
        if shared:
            return share_weights(origin, (dtype, device, section.quantize, text_only), load)
        return load()

    model = read(dtype)

    # Whether a model overflows in float16 shows only once it is loaded.
    if tries_float16(section, device):
        with stream_layers(model, None if is_encoder(config) else place):
            is_safe = paths.check("float16", partial(check_float16, model, tokenizer))
        if not is_safe and dtype == torch.float16:
            del model
            release_memory()
            dtype = torch.float32
            model = read(dtype)

    if is_adapter(saved.origin) and model.can_generate():  # transformers has read only the settings of the base.
        model.generation_config = model.generation_config.from_dict(dict(saved.generation_config))
    place = ShardTarget(device, dtype) if in_shards else None
    base = prepare_model(model, tokenizer, template, device, added=section.add_tokens, seed=seed, place=place)

    if quantize.is_mxfp4(config) or fp8.is_fp8(quantize.get_stored_quantisation(config)):
        kind = "MXFP4" if quantize.is_mxfp4(config) else "FP8"
        base = replace(base, notes=(*base.notes, f"the {kind} weights were dequantised to {str(dtype)[6:]}"))
    if role == "reward":
        is_kept, notes = describe_head(saved.origin, reward_heads)
        score = read_score(saved.origin) if is_kept and not is_encoder(config) else None
        base = replace(base, score=score, notes=(*base.notes, *notes))
    stored = QuantizeSection.from_checkpoint(quantize.get_stored_quantisation(config))
    return replace(base, start=start, origin=origin, quantize=section.quantize or stored)


def _read_for_shards(
    origin: str, config: Any, section: ModelSection, target: ShardTarget, paths: FastPaths, **options: Any
) -> Any | None:
    """Return the model with its weights mapped from files, or None if it must be loaded into memory."""
    if is_adapter(origin):
        if section.quantize is not None:
            return None
        return read_merged(origin, target, paths, **options)

    # `Placement` quantises the weights later. A checkpoint that is quantised already must match the recipe.
    stored = quantize.get_stored_quantisation(config)
    is_plain = stored is None or fp8.is_fp8(stored)
    quantisation = None if is_plain else section.quantize
    return read_mapped(origin, target.dtype, helper=target.device, section=quantisation, **options)


def find_start_adapter(section: ModelSection) -> StartAdapter | None:
    """Return the saved adapter to continue, if `model.path` is an adapter and `model.adapter` is set."""
    folder = None if section.path is None or section.adapter is None else resolve_folder(section.path)
    return StartAdapter.read(folder) if folder and (folder / "adapter_config.json").is_file() else None

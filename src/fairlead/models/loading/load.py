"""Loads a tokenizer or a causal language model, and prepares a loaded model for its device."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any, cast

import torch

from fairlead.config import ModelSection, QuantizeSection
from fairlead.errors import ConfigError, ModelError
from fairlead.models.architecture import convert_model, count_embeddings, is_encoder, require_supported
from fairlead.models.backend import Backend
from fairlead.models.fast.checks import install_fast_paths
from fairlead.models.fast.fast_paths import FastPaths
from fairlead.models.loading import quantize
from fairlead.models.loading.folders import find_base, is_adapter
from fairlead.models.loading.location import read_meta
from fairlead.models.loading.pretrained import make_load_error, read_model
from fairlead.models.loading.quantize import is_quantised, prepare_quantised
from fairlead.models.loading.reward_start import limit_encoder_length
from fairlead.models.loading.saved_model import SavedModel, open_saved_model
from fairlead.models.loading.scratch import train_tokenizer
from fairlead.models.loading.streaming import ShardTarget
from fairlead.models.loading.tokenizer import add_tokens, load_tokenizer
from fairlead.models.lora.rounding import merge_saved_adapter
from fairlead.models.lora.saved import StartAdapter
from fairlead.models.lora.targets import get_embeddings
from fairlead.ops.sampling import stream_key
from fairlead.types import PAIR_TEMPLATE

if TYPE_CHECKING:
    from transformers import PreTrainedModel, PreTrainedTokenizerBase


@dataclass(frozen=True, slots=True)
class Base:
    """A loaded causal language model, or an encoder with a classification head, before any roles are assigned."""

    model: PreTrainedModel
    tokenizer: PreTrainedTokenizerBase
    template: str | None
    """The template that the model was trained with, if known."""
    forest: bool
    """Whether the model supports packed rows. If not, rows must be padded."""
    backend: Backend
    notes: tuple[str, ...] = ()
    start: StartAdapter | None = None
    """The saved adapter that training continues. It is not merged into ``model``."""
    origin: str | None = None
    """The folder or Hub ID of the weights, or None if the model was built from scratch or passed as an object."""
    quantize: QuantizeSection | None = None
    """How the weights are quantised."""
    place: ShardTarget | None = None
    """The destination of weights that will be sharded. Until then they are read-only, and copies share them."""
    fast_paths: FastPaths = field(default_factory=FastPaths)
    score: torch.Tensor | None = None
    """The score head [K, H] of the reward model that training continues."""


def load_recipe_tokenizer(
    section: ModelSection, texts: Iterable[str], role: str = "reward", saved: SavedModel | None = None
) -> tuple[PreTrainedTokenizerBase, str | None]:
    """Return the recipe's tokenizer and, if known, the template that its model was trained with.

    This reads no weights, but raises ModelError if the path is not a supported model. For a model from scratch, the
    tokenizer is trained on ``texts``. Encoders are accepted only if ``role`` is "reward". ``saved`` is the
    section's model, if the caller has opened it.
    """
    scratch = section.scratch
    template = None
    if scratch is not None and not section.tokenizer:
        tokenizer = train_tokenizer(texts, scratch.vocab_size, scratch.context_length)
    elif scratch is not None:
        tokenizer = load_tokenizer(section.tokenizer or "")
    else:
        saved = saved or open_start(section)
        # The base of our own adapters was checked when they were trained, and need not be present to render data.
        config = None if is_adapter(saved.origin) and saved.meta else saved.config
        if config is not None:
            require_supported(config, saved.origin, role)
            quantize.require_known_format(saved.origin, quantize.get_stored_quantisation(config))
        tokenizer = load_tokenizer(section.tokenizer) if section.tokenizer else saved.tokenizer
        template = saved.template
        if config is not None and is_encoder(config):
            template = PAIR_TEMPLATE
            limit_encoder_length(tokenizer, config)
    add_tokens(tokenizer, section)
    return tokenizer, template


def open_start(section: ModelSection) -> SavedModel:
    if section.path is None:
        raise ConfigError(
            "no model is specified: set model.path or model.scratch", hint="for example, model.path=runs/sft"
        )
    return open_saved_model(section.path)


def prepare(
    model: PreTrainedModel,
    tokenizer: PreTrainedTokenizerBase,
    template: str | None,
    device: torch.device,
    *,
    added: Sequence[str] = (),
    seed: int = 0,
    way: str = "auto",
    kernel: str = "auto",
    place: ShardTarget | None = None,
    fast_paths: FastPaths | None = None,
) -> Base:
    """Move a model to its device and install the fast paths that work on it. Fallbacks are reported in the notes.

    Args:
        added: the tokens for which the embeddings may grow. ``seed`` initialises the new rows.
        way: the value of `model.attention`.
        kernel: the value of `model.kernels`.
        place: if set, the weights are not moved, because each rank will take its shards later.
    """
    if is_quantised(model):
        prepare_quantised(model)
    notes: list[str] = []
    num_embeddings = count_embeddings(model)
    new_ids = set(range(num_embeddings, len(tokenizer)))
    if new_ids and new_ids <= set(cast(list[int], tokenizer.convert_tokens_to_ids(list(added)))):
        if place is not None and not is_quantised(model):  # New rows are drawn in the dtype that the run will use.
            for module in filter(None, get_embeddings(model)):
                module.to(place.dtype)
        _resize_embeddings(model, len(tokenizer), seed)
        notes.append(f"{len(new_ids)} tokens added: the embeddings grow from {num_embeddings} to {len(tokenizer)} rows")
    elif new_ids:
        raise ModelError(
            f"the tokenizer has {len(tokenizer)} tokens, but the model has only {num_embeddings} embeddings",
            hint="use the tokenizer that belongs to the model",
        )
    model = model if place else convert_model(model, device)
    paths = fast_paths or FastPaths()
    notify = paths.notify
    paths.notify = notes.append
    backend = Backend(device, model.dtype if place is None else place.dtype, attention=way, kernels=kernel)
    install_fast_paths(model, paths, backend, place)
    paths.notify = notify
    model.config.use_cache = False
    return Base(
        model, tokenizer, template, paths.allows("packing"), backend, tuple(notes), place=place, fast_paths=paths
    )


def _resize_embeddings(model: PreTrainedModel, rows: int, seed: int) -> None:
    """Resize the embeddings and the head. New rows are sampled around the mean of the others (Hewitt 2021)."""
    state = torch.random.get_rng_state()
    torch.manual_seed(stream_key(seed, "added tokens"))
    try:
        model.resize_token_embeddings(rows, mean_resizing=True)
    finally:
        torch.random.set_rng_state(state)


def load_causal(
    origin: str,
    dtype: torch.dtype,
    device: torch.device | None = None,
    section: QuantizeSection | None = None,
    **options: Any,
) -> Any:
    """Load a causal language model. An adapter is loaded with its base model and merged into it.

    ``options`` are passed to `read_model`. Raises ModelError if an adapter's base is quantised, which prevents
    merging.
    """
    device = torch.device("cpu") if device is None else device
    folder = Path(origin)
    if not (folder / "adapter_config.json").is_file():
        return read_model(origin, dtype, device, section=section, **options)
    if section is not None or read_meta(folder).get("base", {}).get("quantize"):
        raise ModelError(
            f"{origin} is an adapter on a quantised base model, so it cannot be merged while loading",
            hint=f"run `fairlead merge {origin} --out DIR`, and start from DIR",
        )
    model = load_causal(find_base(folder), dtype, device, **options)
    try:
        return merge_saved_adapter(model, origin)
    except RuntimeError as error:
        raise ModelError(
            f"the adapter {origin} belongs to a different base model: {str(error).splitlines()[-1].strip()}",
            hint="use the base model it was trained on",
        ) from error
    except (OSError, ValueError, KeyError) as error:
        raise make_load_error(origin, "causal language model", error) from error

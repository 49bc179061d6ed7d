"""Builds models on the meta device, with the structure that training would load but without weights."""

from __future__ import annotations

import copy
from dataclasses import dataclass, replace
from typing import Any, cast

import torch

from fairlead.config import ModelSection, QuantizeSection
from fairlead.errors import ModelError
from fairlead.models.architecture import get_classifier_class, get_language_model_class, is_encoder
from fairlead.models.loading.folders import read_base_config
from fairlead.models.loading.load import Base, prepare
from fairlead.models.loading.pretrained import read_config
from fairlead.models.loading.quantize import get_stored_quantisation, prepare_quantised
from fairlead.models.loading.scratch import build
from fairlead.models.precision import choose_dtype, choose_training_dtype
from fairlead.models.start import find_start_adapter
from fairlead.run.memory import sizes
from fairlead.run.memory.bundled import find_bundled_config, list_bundled_configs
from fairlead.utils import devices

META = torch.device("meta")


@dataclass(frozen=True, slots=True)
class _Vocabulary:
    """A placeholder for a tokenizer when only the vocabulary size is known."""

    size: int
    pad_token_id: int = 0
    bos_token_id: int | None = None
    eos_token_id: int = 1

    def __len__(self) -> int:
        return self.size

    def convert_tokens_to_ids(self, tokens: list[str]) -> list[int]:
        return []


def build_meta_base(section: ModelSection, device: torch.device, *, given: Any = None, tokenizer: Any = None) -> Base:
    """Return the base model that training on ``device`` would load, with its parameters on the meta device."""
    start_adapter = None
    if given is None and not find_bundled_config(section.path):
        start_adapter = find_start_adapter(section)

    with META:
        if given is None and section.scratch is not None:
            tokenizer = tokenizer or _Vocabulary(section.scratch.vocab_size)
            model = build(section.scratch, tokenizer, 0, choose_dtype(section, device))
        elif given is not None:
            dtype = given.dtype if section.adapter else choose_training_dtype(given.dtype)
            model = _build_from_config(copy_config(given), dtype)
        else:
            model = _build_from_config(model_config(section.path or ""), choose_dtype(section, device))

    quantize = QuantizeSection.from_checkpoint(get_stored_quantisation(model.config))
    if given is None:  # The setting has no effect on a loaded model.
        quantize = section.quantize or quantize
    if quantize is not None:
        sizes.mark_quantised(model, quantize)
        prepare_quantised(model)

    vocab_size = model.get_input_embeddings().weight.shape[0]
    if tokenizer is not None and len(tokenizer) > vocab_size and section.add_tokens:
        model.resize_token_embeddings(len(tokenizer), mean_resizing=False)

    base = prepare(
        model,
        tokenizer or cast(Any, _Vocabulary(vocab_size)),
        None,
        META,
        way="eager" if section.attention == "eager" else "auto",
        kernel=section.kernels if devices.is_cpu(device) else "none",
    )
    return replace(base, start=start_adapter, quantize=quantize)


def _build_from_config(config: Any, dtype: torch.dtype) -> Any:
    try:
        if is_encoder(config):
            config.num_labels = 1
            return get_classifier_class(config).from_config(config, dtype=dtype)
        return get_language_model_class(config).from_config(config, dtype=dtype)
    except ValueError as error:
        raise ModelError(f"{config.model_type} is not a causal language model: {error}") from error


def copy_config(model: Any) -> Any:
    """Return the configuration on which all decisions about a loaded model are based."""
    return copy.deepcopy(model.config)


def count_resident_bytes(model: Any, device: torch.device) -> int:
    """Return the bytes that a loaded model already occupies on ``device``, which a run need not find room for again."""
    if model is None:
        return 0

    weight_sizes = sizes.parameter_sizes(model)
    resident_bytes = 0
    for parameter in model.parameters():
        if parameter.device.type == device.type and (parameter.device.index or 0) == (device.index or 0):
            _, num_bytes = weight_sizes[id(parameter)]
            resident_bytes += num_bytes
    return resident_bytes


def model_config(path: str) -> Any:
    """Return the transformers configuration of a folder, a run, a Hub ID or a bundled configuration.

    For an adapter, this is the configuration of its base model.
    """
    bundled_name = find_bundled_config(path)
    if bundled_name:
        return read_config(str(list_bundled_configs()[bundled_name]))
    return read_base_config(path)

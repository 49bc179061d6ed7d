"""Writes a transformers model folder as a single GGUF file, one tensor at a time."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from fairlead.errors import ModelError
from fairlead.inference.export.families import build_metadata, compute_rope_factors, get_exported_config, get_family
from fairlead.inference.export.sampling import list_sampling_settings
from fairlead.inference.export.vocabulary import convert_tokenizer
from fairlead.models.loading.saved_model import SavedModel
from fairlead.models.loading.stored_weights import StoredWeights
from fairlead.models.loading.tensors import Tensors
from fairlead.models.merge.layout import build_meta_model
from fairlead.utils.extras import require_extra

TYPES = {"f32": "ALL_F32", "f16": "MOSTLY_F16", "bf16": "MOSTLY_BF16", "q8_0": "MOSTLY_Q8_0"}
"""The types that the gguf package can write, and the GGUF file type of each."""


def write_gguf(model: SavedModel, file: Path, kind: str, *, about: Mapping[str, str]) -> None:
    """Write the weights, tokenizer, chat templates, end tokens and generation settings of a merged model.

    Args:
        kind: f32, f16, bf16 or q8_0. Norms, biases, convolutions and position embeddings stay in fp32.
        about: additional metadata, with the keys that GGUF defines under `general.`.

    Raises:
        ModelError: if llama.cpp does not support the model.
        ConfigError: if the gguf package is not installed.
    """
    require_extra("gguf", "writing a GGUF file", "gguf")
    import gguf

    folder = Path(model.origin)
    config = get_exported_config(model.config)
    architecture = get_family(config).architecture
    settings = {f"{architecture}.{name}": value for name, value in build_metadata(config).items()}
    tokenizer = model.tokenizer
    tokens = convert_tokenizer(tokenizer, config.vocab_size, model.ends)
    settings |= {f"tokenizer.{name}": value for name, value in tokens.items()}
    settings |= {f"general.{name}": value for name, value in about.items()}
    settings |= {setting.gguf: setting.value for setting in list_sampling_settings(model)}
    settings["general.name"] = _choose_name(about.get("name", folder.name), tokenizer)
    writer: Any = gguf.GGUFWriter(str(file), architecture)
    writer.add_type("model")
    writer.add_file_type(gguf.LlamaFileType[TYPES[kind]])
    writer.add_quantization_version(gguf.GGML_QUANT_VERSION)
    for name, value in settings.items():
        _add_metadata(writer, name, value)
    tensors = dict(_list_tensors(folder, config, gguf, architecture))
    types = {name: _choose_tensor_type(name, shape, gguf, kind) for name, (shape, _) in tensors.items()}
    for name, (shape, _) in tensors.items():
        byte_shape = gguf.quant_shape_to_byte_shape(shape, types[name])
        writer.add_tensor_info(name, shape, None, int(torch.Size(byte_shape).numel()), raw_dtype=types[name])
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_ti_data_to_file()
    for name, (_, read) in tensors.items():
        writer.write_tensor_data(gguf.quantize(read().float().contiguous().numpy(), types[name]))
    writer.close()


def _choose_name(name: str, tokenizer: Any) -> str:
    """Return the value of `general.name`. If it contains "phi-3", llama.cpp makes special tokens absorb the spaces
    after them, so it must contain that exactly when the tokenizer is Phi-3's.
    """
    is_phi_3 = "</s>" in tokenizer.get_vocab() and any(t.rstrip for t in tokenizer.added_tokens_decoder.values())
    if not is_phi_3:
        return re.sub("phi-?3", "phi 3", name, flags=re.IGNORECASE)
    return name if re.search("phi-?3", name, re.IGNORECASE) else f"{name} (phi-3)"


def _list_tensors(folder: Path, config: Any, gguf: Any, architecture: str) -> Iterator[tuple[str, tuple[Any, Any]]]:
    """Yield each tensor's name in llama.cpp, with its shape and a function that reads it."""
    model = build_meta_model(config, scores=False)
    stored = StoredWeights(Tensors(folder), model)
    family = get_family(config)
    convert = family.change
    architecture_id = next(key for key, name in gguf.MODEL_ARCH_NAMES.items() if name == architecture)
    names = gguf.get_tensor_name_map(architecture_id, config.num_hidden_layers)
    for name, parameter in model.named_parameters():
        gguf_name = names.get_name(family.rename(name), try_suffixes=(".weight", ".bias"))
        if gguf_name is None:
            raise ModelError(f"llama.cpp has no equivalent of the tensor {name} in a {config.model_type} model")
        shape = convert(config, name, parameter).shape

        def read(name: str = name) -> Tensor:
            if name not in stored:
                raise ModelError(f"the tensor {name} is missing from {folder}", hint="save or download the model again")
            return convert(config, name, stored.read(name).float())

        yield gguf_name, (tuple(shape), read)
    for name, tensor in compute_rope_factors(config).items():
        yield name, (tuple(tensor.shape), lambda tensor=tensor: tensor)


def _choose_tensor_type(name: str, shape: tuple[int, ...], gguf: Any, kind: str) -> Any:
    """Return the type of one tensor. It falls back to f16 if its rows do not divide into quantisation blocks."""
    types = gguf.GGMLQuantizationType
    if len(shape) == 1 or name.endswith(("_norm.weight", "conv1d.weight")) or name.startswith("position_embd"):
        return types.F32
    requested = types[kind.upper()]
    return requested if shape[-1] % gguf.GGML_QUANT_SIZES[requested][0] == 0 else types.F16


def _add_metadata(writer: Any, name: str, value: Any) -> None:
    """Add a metadata entry with the GGUF type that corresponds to its Python type."""
    if isinstance(value, bool):
        writer.add_bool(name, value)
    elif isinstance(value, int):
        writer.add_uint32(name, value)
    elif isinstance(value, float):
        writer.add_float32(name, value)
    elif isinstance(value, str):
        writer.add_string(name, value)
    else:
        writer.add_array(name, value)

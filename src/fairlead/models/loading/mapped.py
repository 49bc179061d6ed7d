"""Loads a model for a sharded run, with its weights memory-mapped, so that no rank has a copy of all of them."""

from __future__ import annotations

import copy
import math
from collections import Counter
from contextlib import suppress
from pathlib import Path
from typing import Any

import torch
from safetensors import SafetensorError, safe_open

from fairlead.models.loading import fp8, quantize
from fairlead.models.loading.pretrained import read_config, read_model
from fairlead.models.loading.weights_hash import find_weights_folder
from fairlead.utils.devices import CPU

FILES = "model*.safetensors"
DTYPES = {"BF16": torch.bfloat16, "F16": torch.float16, "F32": torch.float32}


def read_mapped(origin: str, dtype: torch.dtype, *, helper: torch.device = CPU, **options: Any) -> Any:
    """Load a causal language model on the CPU, for a single pass over its weights that converts them to ``dtype``.

    The weights keep the dtypes of their files, and stay there until they are read. An FP8 checkpoint is mapped from a
    copy, which is dequantised on the device ``helper``. Raises the same errors as `read_model`.
    """
    stored = quantize.get_stored_quantisation(read_config(origin))
    if stored is not None and fp8.is_fp8(stored):
        model = read_mapped(str(fp8.open_copy(origin, stored, dtype, helper)), dtype, **options)
        fp8.finish_loading(model, origin)
        return model

    folder = _fetch_weights(origin) if stored is None else None
    dtypes, main_dtype = _read_dtypes(folder)
    if folder is None or main_dtype in (None, dtype):
        return read_model(origin, dtype, CPU, **options)

    model = read_model(origin, main_dtype, CPU, **options)
    _restore_other_dtypes(model, folder, {key for key, each in dtypes.items() if each != main_dtype})
    _rebuild_buffers(model, dtype)
    return model


def _fetch_weights(origin: str) -> Path | None:
    """Return the folder of the weights. Those of a Hub ID are downloaded first, so that their dtypes can be read."""
    if not Path(origin).is_dir():
        from huggingface_hub import snapshot_download

        with suppress(Exception):  # Loading tries again, and explains what is wrong.
            return Path(snapshot_download(origin, allow_patterns=["config.json", FILES, f"{FILES}.index.json"]))
    return find_weights_folder(origin)


def _read_dtypes(folder: Path | None) -> tuple[dict[str, torch.dtype], torch.dtype | None]:
    """Return the dtype of each floating-point tensor, and the dtype that most bytes have."""
    dtypes: dict[str, torch.dtype] = {}
    num_bytes = Counter[torch.dtype]()
    for path in () if folder is None else folder.glob(FILES):
        with suppress(SafetensorError), safe_open(path, framework="pt") as file:  # Loading reports a damaged file.
            for key in file.keys():  # noqa: SIM118
                header = file.get_slice(key)
                if dtype := DTYPES.get(header.get_dtype()):
                    dtypes[key] = dtype
                    num_bytes[dtype] += math.prod(header.get_shape()) * dtype.itemsize
    return dtypes, max(num_bytes, key=num_bytes.__getitem__, default=None)


def _restore_other_dtypes(model: Any, folder: Path, keys: set[str]) -> None:
    """Read again the few tensors that loading has converted, such as the float32 norms of a bfloat16 checkpoint."""
    if not keys:
        return
    from fairlead.models.loading.stored_weights import StoredWeights
    from fairlead.models.loading.tensors import Tensors

    weights = StoredWeights(Tensors(folder), model)
    for name, tensor in model.state_dict(keep_vars=True).items():
        if weights.files.get(name) in keys:
            tensor.data = weights.read(name)


def _rebuild_buffers(model: Any, dtype: torch.dtype) -> None:
    """Give the buffers the values of a model that was loaded in ``dtype``. The computed ones have been rounded."""
    from accelerate import init_empty_weights

    with init_empty_weights(include_buffers=False):
        fresh = type(model)._from_config(copy.deepcopy(model.config), dtype=dtype)
    saved_names = model.state_dict().keys()
    for name, buffer in fresh.named_buffers():
        module_name, _, attribute = name.rpartition(".")
        module = model.get_submodule(module_name)
        setattr(module, attribute, getattr(module, attribute).to(buffer.dtype) if name in saved_names else buffer)

"""Dequantises FP8 checkpoints, whose weights cannot be trained as they are stored.

transformers dequantises its own format while loading, but cannot quantise the result again for QLoRA. For that, for
sharded runs and for the formats of other libraries, a dequantised copy is written to the cache.
"""

from __future__ import annotations

import hashlib
import json
import shutil
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import torch
from filelock import FileLock
from safetensors import SafetensorError, safe_open
from safetensors.torch import save_file
from torch import Tensor

from fairlead.errors import ModelError
from fairlead.utils import messages
from fairlead.utils.devices import CPU
from fairlead.utils.files import get_cache_folder, move

SCALE_SUFFIXES = ("_scale_inv", "_scale")
"""A weight's name with one of these is the name of its scales. Despite the names, both kinds multiply the codes."""
ACTIVATION_SCALES = ("input_scale", "input_scale_ub", "activation_scale", ".k_scale", ".v_scale")
SHARD_BYTES = 10**9
"""One shard of the copy is in memory at a time."""


def is_fp8(stored: Mapping[str, Any] | None) -> bool:
    """Return whether a `quantization_config` describes only weights in 8-bit floating point."""
    method = (stored or {}).get("quant_method")
    if stored is None or method != "compressed-tensors":
        return method in ("fp8", "fbgemm_fp8")
    schemes = _list_weight_schemes(stored)
    is_plain = not (stored.get("sparsity_config") or stored.get("transform_config"))
    return is_plain and {(each.get("type"), each.get("num_bits")) for each in schemes} == {("float", 8)}


def _list_weight_schemes(stored: Mapping[str, Any]) -> list[Mapping[str, Any]]:
    return [group["weights"] for group in (stored.get("config_groups") or {}).values() if group.get("weights")]


def prepare_loading(
    origin: str,
    stored: Mapping[str, Any],
    dtype: torch.dtype,
    *,
    is_quantised_again: bool,
    helper: torch.device = CPU,
    **location: Any,
) -> tuple[str, dict[str, Any]]:
    """Return the name and the further arguments with which `from_pretrained` gives dequantised weights.

    If that needs a copy, it is computed on the device ``helper``.
    """
    if stored["quant_method"] == "fp8" and not is_quantised_again:
        from transformers import FineGrainedFP8Config

        return origin, {"quantization_config": FineGrainedFP8Config(dequantize=True)}
    return str(open_copy(origin, stored, dtype, helper, **location)), {}


def finish_loading(model: Any, origin: str, dtype: torch.dtype | None = None) -> None:
    """Make a dequantised model an ordinary one, whose adapters name the checkpoint and not a copy of it.

    transformers gives the requested ``dtype`` only to the weights that it dequantises. Published checkpoints store the
    others in bfloat16.
    """
    model.name_or_path = model.config.name_or_path = origin
    model._weight_conversions = None  # Otherwise save_pretrained would try to restore the format.
    for parameter in model.parameters():
        if dtype is not None and parameter.is_floating_point() and parameter.dtype != dtype:
            parameter.data = parameter.data.to(dtype)


def open_copy(
    origin: str, stored: Mapping[str, Any], dtype: torch.dtype, helper: torch.device, **location: Any
) -> Path:
    """Return the folder of the dequantised copy, which is computed on the device ``helper`` unless it exists."""
    from huggingface_hub import snapshot_download

    source = Path(origin)
    if not source.is_dir():
        source = Path(snapshot_download(origin, allow_patterns=["*.json", "model*.safetensors"], **location))
    files = sorted(source.glob("model*.safetensors"))
    if not files:
        raise ModelError(f"{source} has no safetensors files", hint="use the unquantised model")
    facts = [
        (str(file.resolve()), file.stat().st_size, file.stat().st_mtime_ns) for file in [*files, source / "config.json"]
    ]
    folder = get_cache_folder("dequantised") / hashlib.sha256(repr((facts, dtype)).encode()).hexdigest()[:16]
    try:
        folder.parent.mkdir(parents=True, exist_ok=True)
        with FileLock(folder.with_suffix(".lock")):  # All ranks of a run get here at once.
            if not folder.is_dir():
                messages.log(f"writing a dequantised copy of the FP8 weights to {folder}")
                _write_copy(source, _iter_dequantised(files, stored, dtype, helper), folder)
    except (OSError, SafetensorError) as error:
        hint = "check the model's files, or set XDG_CACHE_HOME to a folder with room for the unquantised model"
        raise ModelError(f"cannot write a dequantised copy of {source}: {error}", hint) from error
    return folder


def _write_copy(source: Path, tensors: Iterator[tuple[str, Tensor]], folder: Path) -> None:
    temporary = folder.with_suffix(".partial")
    try:
        temporary.mkdir(exist_ok=True)
        weight_map: dict[str, str] = {}
        while shard := _take_shard(tensors):
            name = f"model-{len(weight_map):06d}.safetensors"
            save_file(shard, temporary / name, {"format": "pt"})
            weight_map |= dict.fromkeys(shard, name)
        index = {"metadata": {}, "weight_map": weight_map}
        (temporary / "model.safetensors.index.json").write_text(json.dumps(index), "utf-8")
        config = json.loads((source / "config.json").read_text("utf-8"))
        for section in (config, config.get("text_config") or {}):
            section.pop("quantization_config", None)
        (temporary / "config.json").write_text(json.dumps(config), "utf-8")
        if (source / "generation_config.json").is_file():
            shutil.copy(source / "generation_config.json", temporary)
        move(temporary, folder)
    finally:
        shutil.rmtree(temporary, ignore_errors=True)


def _take_shard(tensors: Iterator[tuple[str, Tensor]]) -> dict[str, Tensor]:
    shard: dict[str, Tensor] = {}
    size = 0
    for name, tensor in tensors:
        shard[name] = tensor
        if (size := size + tensor.nbytes) >= SHARD_BYTES:
            break
    return shard


def _iter_dequantised(
    files: Sequence[Path], stored: Mapping[str, Any], dtype: torch.dtype, helper: torch.device
) -> Iterator[tuple[str, Tensor]]:
    locations: dict[str, Path] = {}
    for path in files:
        with safe_open(path, "pt") as file:
            locations |= dict.fromkeys(file.keys(), path)

    def read(name: str) -> Tensor:
        with safe_open(locations[name], "pt") as file:
            return file.get_tensor(name)

    blocks = [stored.get("weight_block_size"), *(each.get("block_structure") for each in _list_weight_schemes(stored))]
    scale_names = {name: name + suffix for name in locations for suffix in SCALE_SUFFIXES if name + suffix in locations}
    for name in sorted(locations.keys() - scale_names.values()):
        if name.endswith(ACTIVATION_SCALES):
            continue
        tensor = read(name)
        is_coded = tensor.is_floating_point() and tensor.dtype.itemsize == 1
        if is_coded != (name in scale_names):
            raise _build_layout_error(name)
        if is_coded:
            block = next(filter(None, blocks), (1, 1))
            scales = _expand_scales(name, read(scale_names[name]).to(helper), tensor.shape, block)
            tensor = (tensor.to(helper).float() * scales).to(dtype).cpu()
        yield name, tensor


def _expand_scales(name: str, scales: Tensor, shape: torch.Size, block: Sequence[int]) -> Tensor:
    """Return scales that broadcast to a weight of ``shape``. There is one per tensor, row, group or block."""
    if not scales.is_floating_point() or (scales.numel() > 1 and scales.ndim != len(shape)):
        raise _build_layout_error(name)
    scales = scales.float()
    if scales.numel() == 1:
        return scales.reshape(())
    for axis, size in zip((-2, -1), block, strict=True):
        count = scales.shape[axis]
        if count != -(-shape[axis] // size):  # These are not the configuration's blocks, whose last may be partial.
            size, remainder = divmod(shape[axis], count)
            if remainder:
                raise _build_layout_error(name)
        scales = scales.repeat_interleave(size, axis).narrow(axis, 0, shape[axis])
    return scales


def _build_layout_error(name: str) -> ModelError:
    return ModelError(f"the scales of the FP8 weight {name} have an unknown layout", hint="use the unquantised model")

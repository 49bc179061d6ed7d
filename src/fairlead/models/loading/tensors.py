"""Reads tensors one at a time from safetensors or .bin checkpoints, and writes them one shard at a time."""

from __future__ import annotations

import json
import zipfile
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from fairlead.errors import ModelError

STEMS = ("model", "pytorch_model")
"""The names that transformers gives to weights files. peft uses `adapter_model`."""


class Tensors:
    """The tensors in the weights files of ``folder``. Raises ModelError if there are none or a shard is missing.

    A safetensors file is reopened for each tensor, so that none of its pages stay in memory.
    """

    def __init__(self, folder: Path, stems: tuple[str, ...] = STEMS) -> None:
        self.folder = folder
        self._pickled: dict[Path, dict[str, Tensor]] = {}
        self._file_of: dict[str, Path] = {}
        self.shapes: dict[str, tuple[int, ...]] = {}
        for path in _list_files(folder, stems):
            shapes = self._read_shapes(path)
            self.shapes |= shapes
            self._file_of |= dict.fromkeys(shapes, path)

    def read(self, name: str) -> Tensor:
        """Return a tensor on the CPU, in the dtype in which it is stored."""
        path = self._file_of[name]
        if path.suffix == ".bin":
            return self._load(path)[name]
        from safetensors import safe_open

        with safe_open(path, "pt") as file:
            return file.get_tensor(name)

    def _read_shapes(self, path: Path) -> dict[str, tuple[int, ...]]:
        if path.suffix == ".bin":
            return {name: tuple(tensor.shape) for name, tensor in self._load(path).items()}
        from safetensors import SafetensorError, safe_open

        try:
            with safe_open(path, "pt") as file:
                names: list[str] = list(file.keys())
                return {name: tuple(file.get_slice(name).get_shape()) for name in names}
        except (SafetensorError, OSError) as error:
            raise ModelError(f"cannot read {path}: {error}", hint="download or save the model again") from error

    def _load(self, path: Path) -> dict[str, Tensor]:
        """Open a .bin file. One in torch's zip format is memory-mapped, so its tensors are read on demand."""
        if path not in self._pickled:
            try:
                tensors: Any = torch.load(path, map_location="cpu", weights_only=True, mmap=zipfile.is_zipfile(path))
            except Exception as error:  # torch has no specific exception for a damaged file.
                raise ModelError(f"cannot read {path}: {error}", hint="download or save the model again") from error
            self._pickled = {path: tensors}
        return self._pickled[path]


def _list_files(folder: Path, stems: tuple[str, ...]) -> list[Path]:
    """Return the weights files. Like transformers, this prefers safetensors to .bin."""
    for suffix in (".safetensors", ".bin"):
        for stem in stems:
            index = folder / f"{stem}{suffix}.index.json"
            single_file = folder / f"{stem}{suffix}"
            if index.is_file():
                paths = sorted({folder / name for name in json.loads(index.read_text("utf-8"))["weight_map"].values()})
                if missing := [path.name for path in paths if not path.is_file()]:
                    raise ModelError(
                        f"{folder} is missing {', '.join(missing)}, listed in its index",
                        hint="download or save the model again",
                    )
                return paths
            if single_file.is_file():
                return [single_file]
    raise ModelError(f"{folder} contains no weights", hint=f"expected {stems[0]}.safetensors, or its shards and index")


def write(
    folder: Path,
    sizes: Mapping[str, int],
    make: Callable[[str], Tensor],
    *,
    names: Mapping[str, str],
    shard_size: int,
    dtype: torch.dtype,
) -> None:
    """Compute and write the tensors in order, in shards of at most ``shard_size`` bytes. A larger tensor gets its
    own.

    Args:
        sizes: the size of each tensor in bytes.
        make: returns the tensor for a name. At most one shard is kept in memory.
        names: the key to write for each tensor whose name differs in the file.
        dtype: the dtype of floating-point tensors. Other tensors keep theirs.
    """
    from safetensors.torch import save_file

    shards: list[list[str]] = [[]]
    shard_bytes = 0
    for name, size in sizes.items():
        if shards[-1] and shard_bytes + size > shard_size:
            shards.append([])
            shard_bytes = 0
        shards[-1].append(name)
        shard_bytes += size
    files: dict[str, str] = {}
    for position, shard in enumerate(shards, start=1):
        file = "model.safetensors" if len(shards) == 1 else f"model-{position:05d}-of-{len(shards):05d}.safetensors"
        tensors = {names.get(name, name): _prepare_for_saving(make(name), dtype) for name in shard}
        save_file(tensors, folder / file, metadata={"format": "pt"})
        files |= dict.fromkeys(tensors, file)
    if len(shards) > 1:
        index = {"metadata": {"total_size": sum(sizes.values())}, "weight_map": files}
        (folder / "model.safetensors.index.json").write_text(json.dumps(index, indent=1) + "\n", "utf-8")


def _prepare_for_saving(tensor: Tensor, dtype: torch.dtype) -> Tensor:
    return tensor.to("cpu", dtype if tensor.is_floating_point() else tensor.dtype).contiguous()

"""Saves and loads tensors that may be sharded across ranks. Each safetensors header lists the rows in its file."""

from __future__ import annotations

import json
import math
import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, cast

import torch
from safetensors import safe_open
from safetensors.torch import save_file
from torch import Tensor

from fairlead.models.roles.shards import get_local_shard, is_sharded
from fairlead.types import Ranks


def get_local_rows(tensor: Tensor, ranks: Ranks) -> tuple[int, int]:
    """Return the start and the exclusive end of this rank's rows of a tensor, as `torch.chunk` splits it."""
    rows = tensor.shape[0] if tensor.ndim else 1
    if not is_sharded(tensor):
        return 0, rows

    mesh = cast(Any, tensor).device_mesh  # Its last dimension is over the shards, and any other over their replicas.
    size = math.ceil(rows / mesh.shape[-1])
    first = ranks.rank % mesh.shape[-1] * size
    return min(rows, first), min(rows, first + size)


def gather_whole(tensors: Sequence[Tensor], dtypes: Sequence[torch.dtype], device: torch.device) -> list[Tensor]:
    """Gather sharded tensors on ``device`` in one collective, after casting them. All ranks must call this."""
    if not tensors:
        return []
    mesh = cast(Any, tensors[0]).device_mesh
    num_shards = mesh.shape[-1]
    sizes = [
        math.ceil(len(tensor) / num_shards) * math.prod(tensor.shape[1:]) * dtype.itemsize
        for tensor, dtype in zip(tensors, dtypes, strict=True)
    ]

    # The tensors travel as bytes, because their dtypes may differ. The last shards are padded to the size of the first.
    sent = torch.empty(sum(sizes), dtype=torch.uint8, device=device)
    for tensor, dtype, target in zip(tensors, dtypes, sent.split(sizes), strict=True):
        shard = get_local_shard(tensor).detach().to(device, dtype).flatten().view(torch.uint8)
        target[: len(shard)] = shard
    received = sent.new_empty(num_shards, len(sent))
    # Older versions of torch have only the second name.
    all_gather = getattr(torch.distributed, "all_gather_single", None) or torch.distributed.all_gather_into_tensor
    all_gather(received.view(-1), sent, group=mesh.get_group(mesh.ndim - 1))

    return [
        columns.contiguous().view(-1).view(dtype)[: tensor.numel()].view(tensor.shape)
        for tensor, dtype, columns in zip(tensors, dtypes, received.split(sizes, dim=1), strict=True)
    ]


def write(folder: Path, stem: str, tensors: Mapping[str, Tensor], ranks: Ranks) -> Path | None:
    """Write this rank's shards and, on the main process, the unsharded tensors.

    Returns the path, or None if this rank has nothing to write. With several ranks, the file name includes their
    number.
    """
    path = folder / (
        f"{stem}.safetensors" if ranks.size == 1 else f"{stem}-{ranks.rank + 1}-of-{ranks.size}.safetensors"
    )
    contents: dict[str, Tensor] = {}
    rows: dict[str, tuple[int, int, int]] = {}
    for name, tensor in tensors.items():
        if is_sharded(tensor):
            first, last = get_local_rows(tensor, ranks)
            is_first_replica = ranks.rank < cast(Any, tensor).device_mesh.shape[-1]
            if first < last and is_first_replica:
                contents[name] = get_local_shard(tensor).detach().contiguous()
                rows[name] = (first, last, tensor.shape[0])
        elif ranks.is_main_process:
            contents[name] = tensor.detach().contiguous()
    if not contents and ranks.size > 1:
        return None
    save_file(contents, path, {"rows": json.dumps(rows)} if rows else None)
    return path


def find_writer(file_name: str) -> int:
    """Return the rank that wrote a file of a checkpoint."""
    match = re.search(r"-(\d+)-of-\d+\.safetensors$", file_name)
    return int(match[1]) - 1 if match else 0


class StoredTensors:
    """Reads the tensors that were saved under ``stem`` in a folder, by any number of ranks."""

    def __init__(self, folder: Path, stem: str) -> None:
        self._pieces: dict[str, list[tuple[int, int, Any]]] = {}
        self._totals: dict[str, int] = {}
        for path in sorted((*folder.glob(f"{stem}.safetensors"), *folder.glob(f"{stem}-*-of-*.safetensors"))):
            file: Any = safe_open(path, framework="pt")
            rows = json.loads((file.metadata() or {}).get("rows", "{}"))
            for name in file.keys():  # noqa: SIM118
                shape = file.get_slice(name).get_shape()
                first, last, total = rows.get(name, (0, shape[0] if shape else 1, shape[0] if shape else 1))
                self._pieces.setdefault(name, []).append((first, last, file))
                self._totals[name] = total

    @property
    def names(self) -> set[str]:
        return set(self._pieces)

    def read(self, name: str, like: Tensor, ranks: Ranks) -> Tensor:
        """Read this rank's rows of a tensor, sharded in the same way as ``like``.

        If the two have different numbers of rows, read the whole tensor.
        """
        num_rows = len(like) if like.ndim else 1
        if self._totals[name] != num_rows:
            return self.rows(name)
        first, last = get_local_rows(like, ranks)
        return self.rows(name, first, last)

    def rows(self, name: str, first: int = 0, last: int | None = None) -> Tensor:
        last = self._totals[name] if last is None else last
        slices: list[Tensor] = []
        for start, stop, file in sorted(self._pieces[name], key=lambda piece: piece[0]):
            piece = file.get_slice(name)
            if not piece.get_shape():
                return file.get_tensor(name)
            from_row = max(first, start)
            to_row = min(last, stop)
            slices.append(piece[from_row - start : max(from_row, to_row) - start])
        nonempty = [piece for piece in slices if len(piece)] or slices[:1]  # There may be more ranks than rows.
        return nonempty[0] if len(nonempty) == 1 else torch.cat(nonempty)

"""The interface for reading weights that may be sharded."""

from __future__ import annotations

from contextlib import AbstractContextManager, nullcontext
from pathlib import Path

import torch
from torch import Tensor

GATHERED_SAMPLING = "gathered_sampling"
"""The fast path on which a sharded run gathers all layers before it samples, instead of each layer for each token."""


def is_sharded(tensor: Tensor) -> bool:
    return hasattr(tensor, "to_local")  # This detects a DTensor without its slow import.


def get_local_shard(tensor: Tensor) -> Tensor:
    """Return this rank's shard of a tensor, or the tensor itself if it is not sharded."""
    return tensor.to_local() if is_sharded(tensor) else tensor  # pyright: ignore


class Shards:
    """The weights of a model that is not sharded. `fairlead.training.gathering.GatheredWeights` is the sharded kind.

    The methods are for use inside `Models.gathered_weights`, where any rank may call them on its own.
    """

    is_sharded = False
    device: torch.device | None = None
    """Where sharded weights are gathered. The shards themselves may be in host memory."""

    @property
    def has_all_layers(self) -> bool:
        """Whether the weights of the layers can be read. If not, a layer has them only while it is called."""
        return True

    def hold_all_layers(self) -> None:
        """Keep all layers on the device until the end of `Models.gathered_weights`."""

    def map_layers_from_disk(self, folder: Path) -> AbstractContextManager[None]:
        """Make the trained networks' weights readable for saving, through temporary files in ``folder``."""
        return nullcontext()

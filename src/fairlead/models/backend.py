"""Chooses how a loaded model computes on its device."""

from __future__ import annotations

from dataclasses import dataclass

import torch

from fairlead.utils import devices

PADDED_KEY_MULTIPLE = 128


@dataclass(frozen=True, slots=True)
class Backend:
    """The choices for one loaded model. `FastPaths` records which of them have failed a check since."""

    device: torch.device
    dtype: torch.dtype
    """The dtype of the weights."""
    autocast: torch.dtype | None = None
    """The dtype of matmuls, if it is not that of the weights."""
    attention: str = "auto"
    """The value of `model.attention`."""
    kernels: str = "auto"
    """The value of `model.kernels`."""
    compiles: bool = False
    """Whether the decoder layers and the arithmetic on logits are compiled."""

    @property
    def compute_dtype(self) -> torch.dtype:
        return self.autocast or self.dtype

    @property
    def joins_projections(self) -> bool:
        """Whether linear layers with the same input share their matmuls. A CPU gains nothing from fewer calls."""
        return self.compiles or (devices.has_cuda_kernels(self.device) and self.kernels != "none")

    @property
    def captures_graphs(self) -> bool:
        """Whether decoding steps and small passes are replayed as CUDA graphs."""
        return devices.has_streams(self.device)

    @property
    def merges_for_decoding(self) -> bool:
        """Whether sampling may merge the adapters into a copy of the weights. On a CPU, that takes too long."""
        return devices.is_accelerator(self.device)

    @property
    def key_multiple(self) -> int:
        """The multiple to which decoding pads the number of keys, or 1 if it pads nothing.

        The number of rows is then padded too. GPU kernels are planned per shape, and they copy masks of odd lengths.
        MPS keeps memory for every shape that it has seen.
        """
        return PADDED_KEY_MULTIPLE if devices.prefers_few_shapes(self.device) else 1

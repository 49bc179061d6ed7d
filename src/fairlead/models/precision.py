"""Chooses the dtypes of weights and computation from the recipe and the capabilities of the device."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import cast

import torch

from fairlead.config import ModelSection
from fairlead.errors import ModelError
from fairlead.ops import onednn_training
from fairlead.ops.matmul_precision import get_matmul_precision, keep_matmul_precision
from fairlead.utils import devices
from fairlead.utils.devices import has_fast_bf16

MIN_ROUNDED_HIDDEN_SIZE = 512
"""The smallest hidden size for which bfloat16 matmuls on a CPU are worth their rounding error."""


def choose_dtype(section: ModelSection, device: torch.device, *, frozen: bool = False) -> torch.dtype:
    """Return the dtype in which to load the weights. Raises ModelError if the device does not support it.

    With `auto`, trainable weights are in fp32, and a frozen base is in half precision if the device is fast at it.
    Trainable weights are never in fp16, which would round their updates away.
    """
    frozen = frozen or section.adapter is not None
    if section.dtype == "auto":
        return (frozen and get_half_dtype(device)) or torch.float32
    requested = cast(torch.dtype, getattr(torch, section.dtype))
    _require_supported(requested, device)
    return torch.float32 if requested == torch.float16 and not frozen else requested


def choose_autocast_dtype(section: ModelSection, device: torch.device) -> torch.dtype | None:
    """Return the autocast dtype, or None if the layers compute in the dtype of their weights, as in pure bf16."""
    if section.dtype == "float16":
        return torch.float16
    if section.dtype == "auto":
        return get_half_dtype(device)
    return torch.bfloat16 if section.dtype == "bfloat16" and section.adapter is not None else None


def get_half_dtype(device: torch.device) -> torch.dtype | None:
    """Return the 16-bit type that `auto` uses on a device. float16 is subject to a check of the loaded model."""
    if has_fast_bf16(device):
        return torch.bfloat16
    return torch.float16 if devices.has_only_fast_fp16(device) else None


def get_compute_dtype(tensor: torch.Tensor) -> torch.dtype:
    """Return the dtype in which a matmul would read ``tensor`` right now, which autocast may narrow."""
    kind = tensor.device.type
    is_cast = tensor.dtype == torch.float32 and not tensor.is_meta and torch.is_autocast_enabled(kind)
    return torch.get_autocast_dtype(kind) if is_cast else tensor.dtype


def tries_float16(section: ModelSection, device: torch.device) -> bool:
    return section.dtype == "auto" and get_half_dtype(device) == torch.float16


def choose_matmul_precision(section: ModelSection, width: int, device: torch.device, *, uses_vllm: bool = False) -> str:
    """Return the value of `torch.set_float32_matmul_precision` to use in training."""
    if section.matmul_precision != "auto":
        return section.matmul_precision
    if uses_vllm:  # It does not round its matmuls, so it would sample from updates that the trainer rounds away.
        return "highest"
    if not devices.is_cpu(device) or section.dtype != "auto" or width < MIN_ROUNDED_HIDDEN_SIZE:
        return "highest"

    has_amx = getattr(torch.cpu, "_is_amx_tile_supported", lambda: False)()
    has_own_kernel = section.kernels != "none" and section.quantize is None
    return "medium" if has_amx or (has_own_kernel and onednn_training.is_bfloat16_faster(width)) else "highest"


@contextmanager
def use_matmul_precision(precision: str) -> Iterator[None]:
    """Set torch's float32 matmul precision temporarily."""
    with keep_matmul_precision():
        # torch's default has no name. Setting it by name would make every compiled function compile again.
        if not precision == get_matmul_precision() == "highest":
            torch.set_float32_matmul_precision(precision)
        yield


def describe_precision_risks(section: ModelSection, dtype: torch.dtype) -> tuple[str, ...]:
    """Return a warning if all weights are trained in half precision."""
    if section.adapter is not None or dtype not in (torch.bfloat16, torch.float16):
        return ()
    return (
        f"all weights are trained in {str(dtype).removeprefix('torch.')}: updates smaller than "
        f"1/{round(2 / torch.finfo(dtype).eps)} of a weight are "
        "lost to rounding; model.dtype=auto keeps weights and optimizer states in float32",
    )


def _require_supported(dtype: torch.dtype, device: torch.device) -> None:
    """Check that the device can run a matmul and a norm, forward and backward, in ``dtype``."""
    try:
        x = torch.ones(16, 16, dtype=dtype, device=device, requires_grad=True)
        torch.nn.functional.layer_norm(x @ x, (16,)).sum().backward()
    except (RuntimeError, TypeError, AssertionError) as error:
        raise ModelError(
            f"model.dtype={str(dtype).removeprefix('torch.')} is not supported on the device {device} "
            f"({str(error).splitlines()[0]})",
            hint="set model.dtype=auto",
        ) from error


def choose_training_dtype(dtype: torch.dtype) -> torch.dtype:
    """Return the dtype in which the weights of a loaded model are trained. In float16, Adam's moments underflow."""
    return torch.float32 if dtype == torch.float16 else dtype

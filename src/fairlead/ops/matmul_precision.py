"""Reads and restores the precision of float32 matmuls, through whichever of torch's two interfaces it was set."""

from __future__ import annotations

from collections.abc import Generator
from contextlib import contextmanager
from typing import Any, cast

import torch

_BACKENDS: tuple[Any, ...] = (torch.backends.cuda.matmul, cast(Any, torch.backends.mkldnn).matmul)


def get_matmul_precision() -> str:
    """Return "highest", "high" or "medium". Unlike torch's function, this also works after `fp32_precision` was set."""
    precisions = {backend.fp32_precision for backend in _BACKENDS}
    if "bf16" in precisions:
        return "medium"
    return "high" if "tf32" in precisions else "highest"


@contextmanager
def keep_matmul_precision() -> Generator[None]:
    """Restore the precision of each backend after the block."""
    precisions = [backend.fp32_precision for backend in _BACKENDS]
    try:
        overall = torch.get_float32_matmul_precision()
    except RuntimeError:  # The backends were set directly, which leaves this value at its default.
        overall = "highest"

    try:
        yield
    finally:
        torch.set_float32_matmul_precision(overall)
        for backend, precision in zip(_BACKENDS, precisions, strict=True):
            backend.fp32_precision = "none"  # It then follows `torch.backends.fp32_precision`, as it may have before.
            if backend.fp32_precision != precision:
                backend.fp32_precision = precision

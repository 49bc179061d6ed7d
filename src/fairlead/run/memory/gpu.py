"""Parses GPU memory sizes such as "24GB". This module does not import torch."""

from __future__ import annotations

import re

from fairlead.errors import ConfigError

CUDA_OVERHEAD_BYTES = 10**9
"""The bytes reserved for CUDA and its libraries: the context, compiled kernels and workspaces."""
UNITS = {"m": 10**6, "mb": 10**6, "mib": 2**20, "g": 10**9, "gb": 10**9, "gib": 2**30, "t": 10**12, "tb": 10**12}


def parse_memory(text: str) -> int:
    """Convert a size such as `24GB`, `24 GiB` or `80g` to bytes.

    Raises ConfigError if the text is not a size, or if the size does not exceed what CUDA itself uses.
    """
    match = re.fullmatch(r"(?P<amount>\d+(?:\.\d+)?)\s*(?P<unit>[a-z]*)", text.strip().lower())
    if match is None or match["unit"] not in UNITS:
        lacks_unit = match is not None and not match["unit"]
        problem = "has no unit" if lacks_unit else "is not a memory size"
        raise ConfigError(f"{text!r} {problem}", hint="use a size such as 24GB, 24GiB or 24g")

    num_bytes = round(float(match["amount"]) * UNITS[match["unit"]])
    if num_bytes <= CUDA_OVERHEAD_BYTES:
        raise ConfigError(
            f"{text!r} is too small for any run: CUDA itself uses {CUDA_OVERHEAD_BYTES / 1e9:g} GB",
            hint="give the total memory of the GPU, such as 24GB",
        )
    return num_bytes

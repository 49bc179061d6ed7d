"""Stops peft from importing bitsandbytes needlessly, which takes about a second, and from needless complaints."""

from __future__ import annotations

import sys
import warnings
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any


@contextmanager
def hide_bitsandbytes() -> Iterator[None]:
    """Hide bitsandbytes from peft unless it is already imported. Without that import, no layer can be quantised."""
    modules: dict[str, Any] = sys.modules
    if "bitsandbytes" in modules:
        yield
        return
    modules["bitsandbytes"] = None
    try:
        yield
    finally:
        del modules["bitsandbytes"]
        from peft.import_utils import is_bnb_4bit_available, is_bnb_available
        from transformers.utils.import_utils import is_bitsandbytes_available

        for cached_function in (is_bnb_available, is_bnb_4bit_available, is_bitsandbytes_available):
            cached_function.cache_clear()


@contextmanager
def hide_spurious_warnings() -> Iterator[None]:
    """Hide the warnings about creating or loading an adapter that the user can do nothing about."""
    with warnings.catch_warnings():
        # Colab has an old torchao, which Fairlead does not use.
        warnings.filterwarnings("ignore", "Found an incompatible version of torchao", UserWarning)
        # peft applies these patterns to fused experts, but looks for matches only among modules.
        warnings.filterwarnings("ignore", r"The following \w+_pattern keys .*gate_up_proj'\]", RuntimeWarning)
        # A reward adapter is merged into a language model, and its score head is read separately.
        warnings.filterwarnings("ignore", r"Found unexpected adapter keys: \['base_model\.model\.score\.weight'\]")
        yield

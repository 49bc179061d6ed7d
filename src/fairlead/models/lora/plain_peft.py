"""Stops peft from importing bitsandbytes when no model needs it, which saves about a second."""

from __future__ import annotations

import sys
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

"""Stops peft from importing bitsandbytes needlessly, which takes about a second, and from needless complaints."""

from __future__ import annotations

import sys
import warnings
from collections.abc import Iterator
from contextlib import contextmanager
from importlib import metadata
from typing import Any

MIN_TORCHAO = (0, 16)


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


def _ignore_old_torchao() -> None:
    """Before 0.22, peft refuses every LoRA layer if an old torchao is installed, as on Colab. It caches this answer."""
    try:
        version = tuple(map(int, metadata.version("torchao").split(".")[:2]))
    except metadata.PackageNotFoundError:
        return
    if version >= MIN_TORCHAO:
        return

    from peft.import_utils import is_torchao_available

    modules: dict[str, Any] = sys.modules
    imported = modules.get("torchao")
    modules["torchao"] = None
    is_torchao_available()
    del modules["torchao"]
    if imported is not None:  # transformers may have imported it.
        modules["torchao"] = imported


_ignore_old_torchao()


@contextmanager
def hide_spurious_warnings() -> Iterator[None]:
    """Hide the warnings about creating or loading an adapter that the user can do nothing about."""
    with warnings.catch_warnings():
        # peft applies these patterns to fused experts, but looks for matches only among modules.
        warnings.filterwarnings("ignore", r"The following \w+_pattern keys .*gate_up_proj'\]", RuntimeWarning)
        yield

"""The released names of the fused LoRA layer for CPUs, which was no faster than peft's own."""

from __future__ import annotations

from typing import Any

from peft.tuners import lora

PATH = "fused_lora"
MIN_ELEMENTS = 1 << 18
Linear = lora.Linear


def install(network: Any, paths: Any) -> None:
    """The network keeps peft's layers, which give the same results."""


def uninstall(network: Any) -> None:
    """There is nothing to undo."""

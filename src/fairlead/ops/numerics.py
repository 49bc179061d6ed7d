"""Faster ways to compute that change the last bits of a result. A run records them in its manifest and resumes with the
same, whichever version and processor continue it."""

from __future__ import annotations

import contextlib
import functools
import platform
from collections.abc import Generator, Mapping
from dataclasses import dataclass, fields
from pathlib import Path
from typing import Any


@dataclass(frozen=True, slots=True)
class Numerics:
    """The defaults are those of a run whose manifest names none."""

    logit_rows: int = 1
    """Fewest rows of a chunk of logits: with a large vocabulary a product of 27 takes half as long again a row."""
    shared_prefixes: bool = False
    """What neighbouring prompts begin with is computed once."""
    onednn: bool = False
    """oneDNN multiplies for the output head and for decoding, in the place of torch's BLAS."""

    @classmethod
    def recorded(cls, hardware: Mapping[str, Any]) -> Numerics:
        """Those in a manifest's ``hardware``."""
        return cls(**{field.name: hardware[field.name] for field in fields(cls) if field.name in hardware})


_chosen: list[Numerics] = []  # no context variable: autograd has threads of its own


def current() -> Numerics:
    """Those of `using`, else the fastest for this machine."""
    return _chosen[-1] if _chosen else _fastest()


@contextlib.contextmanager
def using(numerics: Numerics) -> Generator[None]:
    _chosen.append(numerics)
    try:
        yield
    finally:
        _chosen.pop()


@functools.cache
def _fastest() -> Numerics:
    # MKL, torch's BLAS on x86, is slow at thin matrices on AMD's processors.
    return Numerics(logit_rows=128, shared_prefixes=True, onednn="AMD" in cpu_name())


def cpu_name() -> str:
    with contextlib.suppress(OSError):
        for line in Path("/proc/cpuinfo").read_text("utf-8").splitlines():
            if line.startswith("model name"):
                return line.partition(":")[2].strip()
    return platform.processor() or platform.machine()

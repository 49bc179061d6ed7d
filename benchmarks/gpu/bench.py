"""The options of one run of the benchmark, which every stage reads."""

from __future__ import annotations

import sys
import time
from dataclasses import dataclass, field
from pathlib import Path


@dataclass(frozen=True, slots=True)
class Bench:
    work: Path
    """A temporary folder for models, rows and runs."""
    logs: Path
    device: str
    chat_model: str
    pairs: Path | None
    """A JSON Lines file with the strings `prompt`, `chosen` and `rejected`."""
    pythons: dict[str, str]
    """The interpreter of each peer that takes part."""
    num_processes: int
    seconds: float
    is_rehearsal: bool = False
    """Whether every model is tiny and every job short, to try the benchmark itself."""
    card: str = "H200"
    """The GPU for which the recipes are planned."""
    began: float = field(default_factory=time.monotonic)

    @property
    def seconds_left(self) -> float:
        return self.seconds - (time.monotonic() - self.began)

    def get_python(self, toolkit: str) -> str:
        return self.pythons.get(toolkit, sys.executable)

"""Loads the committed lists of defects. Each defect is one exact text replacement in one file of the package."""

from __future__ import annotations

import functools
from dataclasses import dataclass
from pathlib import Path

import yaml

HERE = Path(__file__).parent
PACKAGE = HERE.parents[1] / "src" / "fairlead"
LISTS = ("written", "drawn")
"""The defects in `written` were written deliberately. `python -m tests.mutants.draw` generates those in `drawn`."""


@dataclass(frozen=True, slots=True)
class Defect:
    name: str
    file: str
    """The path relative to the package."""
    old: str
    new: str
    peers: int | None = None
    """The number of the entry in peers.yaml that this defect reproduces."""
    equivalent: str = ""
    """The reason why no test can distinguish this defect from the original code, if that is the case."""
    drawn: bool = False

    def applied(self, text: str) -> str:
        """Return the file's text with the defect applied. Raise ValueError unless ``old`` occurs exactly once."""
        if text.count(self.old) != 1:
            raise ValueError(f"{self.file}: {self.old!r} occurs {text.count(self.old)} times, not once ({self.name})")
        return text.replace(self.old, self.new)


def defects() -> list[Defect]:
    return [Defect(**row, drawn=name == "drawn") for name in LISTS for row in load_yaml(name)]


def peers() -> dict[int, str]:
    """Return the descriptions of defects that were found in other toolkits, keyed by number."""
    return load_yaml("peers")


def tier(file: str) -> list[str]:
    """Return the fast test tier of a module, with the most closely related test file first.

    The tier consists of test files that import the module and take at most a minute in total.
    """
    tiers: dict[str, list[str]] = load_yaml("tiers")
    return tiers[file]


@functools.cache
def load_yaml(name: str):
    return yaml.safe_load((HERE / f"{name}.yaml").read_text("utf-8"))

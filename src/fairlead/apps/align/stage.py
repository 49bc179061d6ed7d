"""One training stage of a plan, before the user's settings are added to it."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

JUDGE = "judge"
"""The stage whose reward model only compares the other stages."""


@dataclass(frozen=True, slots=True)
class Stage:
    name: str
    reason: str
    settings: dict[str, Any] = field(default_factory=dict[str, Any])
    """Only a setting that names this stage overrides these."""
    defaults: dict[str, Any] = field(default_factory=dict[str, Any])
    """A setting for all stages overrides these too."""
    conditions: dict[str, Any] = field(default_factory=dict[str, Any])
    """The keys of a pipeline that decide whether the stage runs, and whether its model is kept."""
    start: str | None = "sft"
    """The stage whose model it continues. If the plan has no such stage before it, it starts from the user's model."""

    @property
    def recipe(self) -> str:
        return "reward" if self.name == JUDGE else self.name

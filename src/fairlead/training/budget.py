"""The number of tokens per forward pass, which is halved when memory runs out."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

MIN_TOKENS = 16


@dataclass(slots=True)
class TokenBudget:
    """The current token budget. Sources read it at every step, and it is saved in checkpoints."""

    tokens: int
    halved: list[int] = field(default_factory=list[int])
    """The steps at which memory ran out."""

    def halve(self, step: int) -> bool:
        """Halve the budget and return True, or return False if it is already at its minimum."""
        if self.tokens < 2 * MIN_TOKENS:
            return False
        self.tokens //= 2
        self.halved.append(step)
        return True

    def state_dict(self) -> dict[str, Any]:
        return {"tokens": self.tokens, "halved": self.halved}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self.tokens = int(state["tokens"])
        self.halved = [int(step) for step in state["halved"]]

"""Dynamic loss scaling for fp16."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any


class LossScale:
    """The factor on an fp16 loss that keeps small gradients from underflowing.

    As in `torch.amp.GradScaler`, an overflow halves it and skips the step, and 2000 steps without one double it.
    """

    interval = 2000

    def __init__(self, value: float = 65536.0) -> None:
        self.value = value
        self._good_steps = 0
        self.skipped = 0

    def update(self, *, finite: bool) -> None:
        """Update the factor after a step, depending on whether its gradients were ``finite``."""
        self._good_steps = self._good_steps + 1 if finite else 0
        if not finite:
            self.value = self.value / 2
            self.skipped = self.skipped + 1
        elif self._good_steps == self.interval:
            self.value = self.value * 2
            self._good_steps = 0

    def state_dict(self) -> dict[str, float]:
        return {"value": self.value, "since": self._good_steps, "skipped": self.skipped}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self.value = float(state["value"])
        self._good_steps = int(state["since"])
        self.skipped = int(state["skipped"])

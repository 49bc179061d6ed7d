"""Doubles an automatic length limit when more and more responses are cut off, so that a policy can learn to write more.

A share that is merely high is no reason, because a base model may never end its responses.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import asdict, dataclass
from typing import Any

from fairlead.models.architecture import get_max_positions
from fairlead.results.diagnostics.damage import TOLERANCE
from fairlead.results.diagnostics.statistics import is_share_higher
from fairlead.rollout.settings import MAX_AUTOMATIC_LIMIT
from fairlead.run.interventions.base import Action, Intervention, NotApplicableError, Setup
from fairlead.run.interventions.evidence import StepEvidence

WINDOW = 64
"""Rounds are pooled until they have this many responses."""


@dataclass(slots=True)
class _Count:
    cut: int = 0
    total: int = 0

    @property
    def share(self) -> float:
        return self.cut / self.total


class GrowingLengthLimit(Intervention):
    name = "growing_length_limit"

    def __init__(self, setup: Setup) -> None:
        super().__init__(setup)
        stage = setup.stage
        self._initial: int = stage.recipe.settings.max_new_tokens
        prompt_room = stage.renderer.max_length - self._initial
        positions = get_max_positions(stage.models.causal.config) or math.inf
        self._ceiling = int(min(MAX_AUTOMATIC_LIMIT, positions - prompt_room))
        if setup.rounds is None or self._initial >= self._ceiling:
            raise NotApplicableError("there is no room for a higher limit")

        self.needs_start = stage.is_evaluated  # The verdict evaluates the start again with the final limit.
        self._limit = self._initial
        self._latest = _Count()
        self._lowest: _Count | None = None
        """The window with the lowest share of cut responses under the present limit."""
        self._unused_from: int | None = None
        """The previous limit, until a response has ended beyond it. If none does, more room would only feed loops."""
        self._is_full = False

    def describe(self) -> str:
        return f"raises the length limit from {self._initial} to at most {self._ceiling:,} tokens as responses grow"

    def decide(self, evidence: StepEvidence) -> Action | None:
        rounds = evidence.rounds
        if rounds is None or rounds.new is None or self._is_full:
            return None

        # A response that a filter has cleaned counts as finished, so the share from before that is used.
        lengths = rounds.new.lengths
        cut_share = 1 - rounds.new.measured["finished"]
        self._latest.cut += round(len(lengths) * cut_share)
        self._latest.total += len(lengths)

        # A response that ends beyond the previous limit shows that the last increase was of use.
        ended = [length for length, is_finished in zip(lengths, rounds.new.finished, strict=True) if is_finished]
        if self._unused_from is not None and max(ended, default=0) > self._unused_from:
            self._unused_from = None

        if self._latest.total < WINDOW:
            return None

        latest = self._latest
        self._latest = _Count()
        if self._lowest is None or latest.share < self._lowest.share:
            self._lowest = latest
        lowest = self._lowest

        # The rise must be both large enough to matter, and too large for chance.
        is_large = latest.share >= lowest.share + TOLERANCE
        has_grown = is_large and is_share_higher(latest.cut, latest.total, lowest.cut, lowest.total)
        was_room_used = self._unused_from is None
        has_rounds_left = evidence.step + rounds.steps_per_round <= evidence.num_steps
        if not (has_grown and was_room_used and has_rounds_left):
            return None
        return self._raise_limit(f"{latest.share:.0%} of the responses were cut off, up from {lowest.share:.0%}")

    def _raise_limit(self, reason: str) -> Action:
        previous = self._limit
        limit = min(2 * previous, self._ceiling)
        if limit == previous or not self._setup.make_room(limit):
            self._is_full = True
            obstacle = "that is the highest limit" if limit == previous else f"{limit} would not fit in memory"
            return Action(f"kept the length limit at {previous} tokens", f"{reason}, but {obstacle}", is_announced=True)

        self.response_limit = self._limit = limit
        self._lowest = None
        self._unused_from = previous
        return Action(f"raised the length limit from {previous} to {limit} tokens", reason, is_announced=True)

    def get_metric(self) -> float:
        return self._limit

    def state_dict(self) -> dict[str, Any]:
        return {
            "limit": self.response_limit,
            "latest": asdict(self._latest),
            "lowest": self._lowest and asdict(self._lowest),
            "unused_from": self._unused_from,
            "is_full": self._is_full,
        }

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self.response_limit = state["limit"]
        self._limit = self.response_limit or self._initial
        self._latest = _Count(**state["latest"])
        self._lowest = state["lowest"] and _Count(**state["lowest"])
        self._unused_from = state["unused_from"]
        self._is_full = state["is_full"]

"""Adapts the learning rate so that a run spreads a KL budget over its steps.

KL grows with the square of a small change of the weights, so the controller works with the distance sqrt(KL). It
estimates the distance that recent steps covered per unit of learning rate, and chooses the rate at which the remaining
steps cover the remaining distance. The distance from the start is less affected by the rounding noise of half precision
than that of a single step.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

MIN_FACTOR = 0.01
MAX_FACTOR = 10.0
"""Bounds of the learning rate, relative to its initial value."""
MAX_GROWTH = 1.5
"""The rate grows by at most this factor per measurement, or per two intervals if that is more. It may fall at once."""
LEAD = 1.5
"""Moving this much faster than necessary makes the rate decay towards the end of the run."""
FAR_SHARE = 0.5
"""Up to this share of its budget, a run is far below it."""
MAX_ROUND_KL = 0.01
"""The trust region between two measurements, in nats per token."""
MIN_TRUST_FACTOR = 0.25
"""The trust region alone never goes below this factor, because 8-bit rounding can look like a large step."""


@dataclass(frozen=True, slots=True)
class Movement:
    kl: float
    """KL from the starting policy to the current one, in nats per response."""
    round_kl: float
    """KL since the previous measurement, in nats per token."""


@dataclass(slots=True)
class KLController:
    """The controller's state. ``factor`` multiplies the scheduled learning rate."""

    factor: float = 1.0
    distance: float = 0.0
    recent_distance: float = 0.0
    recent_rates: float = 0.0

    def update(
        self,
        movement: Movement,
        *,
        budget: float,
        steps_taken: float,
        steps_left: float,
        may_grow: bool = True,
        floor: float = 0.0,
        limit: float = math.inf,
        intervals: int = 1,
        saturates: bool = False,
    ) -> None:
        """Choose the factor for the next steps, after ``steps_taken`` steps at the current one.

        Steps are weighted by their scheduled fraction of the peak rate. An exhausted budget does not push the factor
        below ``floor``, and ``limit`` is an additional upper bound. If measurements were skipped, the trust region
        applies to each of the ``intervals`` since the previous one. If the movement ``saturates``, as it does on fixed
        responses, its early speed says little about the rest of the run.
        """
        if not steps_taken:
            return
        if not math.isfinite(movement.kl + movement.round_kl):
            self.factor = MIN_FACTOR
            return
        distance = math.sqrt(max(movement.kl, 0.0))
        decay = 1 - 1 / max(2.0, steps_left / steps_taken / 16)
        self.recent_distance = decay * self.recent_distance + distance - self.distance
        self.recent_rates = decay * self.recent_rates + self.factor * steps_taken
        self.distance = distance

        speed = max(self.recent_distance / self.recent_rates, 1e-9)
        paced = (math.sqrt(budget) - distance) / (speed * max(steps_left / LEAD, 2 * steps_taken))
        if saturates:  # Keep the initial rate for as long as the next two intervals stay far below the budget.
            paced = max(paced, min(1.0, (math.sqrt(FAR_SHARE * budget) - distance) / (speed * 2 * steps_taken)))
        trusted = self.factor * intervals * math.sqrt(MAX_ROUND_KL / max(movement.round_kl, 1e-12))
        growth = MAX_GROWTH ** max(1.0, intervals / 2) if may_grow else 1.0
        ceiling = min(self.factor * growth, max(trusted, MIN_TRUST_FACTOR), MAX_FACTOR)
        self.factor = max(MIN_FACTOR, min(max(paced, floor), ceiling, limit))

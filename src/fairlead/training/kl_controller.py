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
    """sqrt(KL) from the starting policy at the previous measurement."""
    recent_distance: float = 0.0
    """A decaying sum of the distances that the intervals covered."""
    recent_rates: float = 0.0
    """A sum of the factors of their steps, with the same decay."""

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
            self.factor = MIN_FACTOR  # The policy is diverging.
            return

        distance = math.sqrt(max(movement.kl, 0.0))
        speed = self._estimate_speed(distance, steps_taken, steps_left)

        # The pace is the factor at which the run would cover its remaining distance in time.
        distance_left = math.sqrt(budget) - distance
        # Plan over at least two intervals, so that the rate does not jump near the end.
        horizon = max(steps_left / LEAD, 2 * steps_taken)
        paced = distance_left / (speed * horizon)
        if saturates:
            # Keep the initial rate for as long as the next two intervals stay far below the budget.
            safe_distance = math.sqrt(FAR_SHARE * budget) - distance
            safe_factor = safe_distance / (speed * 2 * steps_taken)
            paced = max(paced, min(1.0, safe_factor))

        # The KL of an interval grows with the square of the rate, so this factor would just fill the trust region.
        round_kl = max(movement.round_kl, 1e-12)
        trusted = self.factor * intervals * math.sqrt(MAX_ROUND_KL / round_kl)
        trusted = max(trusted, MIN_TRUST_FACTOR)

        growth = MAX_GROWTH ** max(1.0, intervals / 2) if may_grow else 1.0
        ceiling = min(self.factor * growth, trusted, MAX_FACTOR, limit)

        # The ceiling keeps training stable, so it takes precedence over the floor.
        wanted = max(paced, floor)
        self.factor = max(MIN_FACTOR, min(wanted, ceiling))

    def _estimate_speed(self, distance: float, steps_taken: float, steps_left: float) -> float:
        """Record the new ``distance`` from the start, and return the recent distance per step at a factor of 1."""
        # One interval is noisy, so the average spans a sixteenth of the remaining ones, and at least two.
        intervals_left = steps_left / steps_taken
        window = max(2.0, intervals_left / 16)
        decay = 1 - 1 / window

        self.recent_distance = decay * self.recent_distance + distance - self.distance
        self.recent_rates = decay * self.recent_rates + self.factor * steps_taken
        self.distance = distance

        # A policy may also move back towards its start, but the speed must stay positive to serve as a divisor.
        return max(self.recent_distance / self.recent_rates, 1e-9)

"""Adapts the learning rate so that a run moves its policy by about `optim.kl_budget`.

`KLController` does the arithmetic. This module decides which bounds the rate has.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import asdict, dataclass
from statistics import fmean
from typing import Any

from fairlead.run.interventions import budget
from fairlead.run.interventions.base import Action, Intervention, NotApplicableError, Setup
from fairlead.run.interventions.evidence import RoundEvidence, StepEvidence
from fairlead.training.kl_controller import MAX_GROWTH, KLController
from fairlead.training.optim import sum_schedule

GROWTH_PHASE = 2 / 3
"""After this fraction of the run, the rate no longer grows: forcing a converged policy to move only adds noise."""
MAX_OFFLINE_FACTOR = 2.0
"""On fixed responses, the rate stops growing here, because a larger one would only memorise them."""
FITTED_LOSS = 0.3
"""Below this fraction of the first loss, an offline rate falls with the square of the loss. Adam would otherwise keep
taking full steps on pairs that are already separated, which lowers the likelihood of both responses.
"""


@dataclass(frozen=True, slots=True)
class RateBounds:
    """The conditions under which the controller chooses its next factor on the learning rate."""

    may_grow: bool
    limit: float = math.inf
    saturates: bool = False
    """See `KLController.update`."""


class KLSteering(Intervention):
    name = "kl_steering"
    needs_movement = True

    def __init__(self, setup: Setup) -> None:
        super().__init__(setup)
        if setup.rounds is None and setup.stage.recipe.optim.kl_budget is None:
            raise NotApplicableError("it needs optim.kl_budget")
        self._budget = budget.get_budget(setup.stage)
        self._controller = KLController()
        self._schedule = sum_schedule(setup.stage.recipe.optim, setup.num_steps)
        """For each step, the sum of the scheduled rates up to it, in units of the peak rate."""
        self._losses: list[float] = []
        """The loss of the first step, followed by those since the previous measurement."""
        self._is_capped = False
        """Whether an online rate stops growing at `MAX_OFFLINE_FACTOR` too."""

    def describe(self) -> str:
        return f"adapts the learning rate to a KL budget of {self._budget:g} nats per response"

    def decide(self, evidence: StepEvidence) -> Action | None:
        self._losses.append(evidence.loss)
        # A rate that made up for a term which holds the policy back would make training unstable.
        self._is_capped |= evidence.is_restrained

        measured = evidence.measured
        if measured is None:
            return None

        step = evidence.step
        bounds = self._bound_offline() if evidence.rounds is None else self._bound_online(evidence.rounds)
        is_growth_phase = step < GROWTH_PHASE * evidence.num_steps
        # Without a gradient the policy stands still at any rate, which is no sign that the rate is too low.
        may_grow = bounds.may_grow and evidence.has_gradient and is_growth_phase

        # The controller counts a step by its scheduled rate, so a step at half the peak rate is half a step.
        steps_taken = self._schedule[step] - self._schedule[measured.previous_step]
        steps_left = max(0.0, self._schedule[-1] - self._schedule[step])
        self._controller.update(
            measured.movement,
            budget=self._budget,
            steps_taken=steps_taken,
            steps_left=steps_left,
            may_grow=may_grow,
            floor=measured.floor,
            limit=bounds.limit,
            intervals=measured.intervals,
            saturates=bounds.saturates,
        )
        del self._losses[1:]

        previous_factor = self.rate_factor
        self.rate_factor = self._controller.factor
        if self.rate_factor == previous_factor or step >= evidence.num_steps:
            return None
        movement = measured.movement
        return Action(
            f"changed the factor on the learning rate from {previous_factor:.3g} to {self.rate_factor:.3g}",
            f"the model has moved by {movement.kl:.3g} of {self._budget:g} nats, "
            f"and by {movement.round_kl:.2g} nats per token since step {measured.previous_step}",
        )

    def _bound_offline(self) -> RateBounds:
        """Let the rate grow only a little, and lower it once the data are fitted."""
        may_grow = self._controller.factor < MAX_OFFLINE_FACTOR
        limit = MAX_OFFLINE_FACTOR * MAX_GROWTH  # The last increase may begin just below the maximum.

        first_loss, *recent_losses = self._losses
        if first_loss > 0 and recent_losses:
            recent_loss = max(0.0, fmean(recent_losses))
            fitted_loss = FITTED_LOSS * first_loss
            relative_loss = recent_loss / fitted_loss
            limit = min(limit, relative_loss**2)
        return RateBounds(may_grow, limit, saturates=True)

    def _bound_online(self, rounds: RoundEvidence) -> RateBounds:
        """Without a learning signal, a higher rate would only add noise."""
        is_at_cap = self._is_capped and self._controller.factor >= MAX_OFFLINE_FACTOR
        may_grow = rounds.has_signal and not is_at_cap

        num_rounds = self._setup.num_steps / rounds.steps_per_round
        limit = budget.choose_max_factor(self._stage, num_rounds, has_verifier=rounds.has_verifier)
        return RateBounds(may_grow, limit)

    def get_metric(self) -> float:
        return self.rate_factor

    def state_dict(self) -> dict[str, Any]:
        return {"controller": asdict(self._controller), "losses": self._losses, "is_capped": self._is_capped}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self._controller = KLController(**state["controller"])
        self._losses = list(state["losses"])
        self._is_capped = bool(state["is_capped"])
        self.rate_factor = self._controller.factor

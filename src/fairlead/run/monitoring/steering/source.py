"""The base class of online and offline steering, with the probe, the controller and their checkpointed state."""

from __future__ import annotations

import math
import time
from abc import ABC, abstractmethod
from collections.abc import Iterator, Mapping
from dataclasses import asdict, dataclass, replace
from typing import Any

from fairlead.algorithms.shared.context import RunContext
from fairlead.run.monitoring.steering.probe import Probe
from fairlead.training.kl_controller import KLController
from fairlead.training.optim import sum_schedule
from fairlead.types import Pace, Rounds, Source, TokenBatch

GROWTH_PHASE = 2 / 3
"""After this fraction of the run, the rate no longer grows: forcing a converged policy to move only adds noise."""


@dataclass(frozen=True, slots=True)
class RateBounds:
    """The conditions under which the controller chooses its next factor on the learning rate."""

    may_grow: bool
    floor: float = 0.0
    limit: float = math.inf
    doubles_pace: bool = False
    """Whether to spend the budget by the middle of the run."""
    saturates: bool = False
    """See `KLController.update`."""


class Steering(ABC):
    """A `Source` that yields the steps of another one and scales their learning rate.

    Args:
        budget: the KL from the starting policy to aim at, in nats per response.
        interval: the number of steps between two measurements.
        probe: a probe that has been sampled already. Otherwise it comes from a checkpoint, or is sampled when needed.
    """

    def __init__(self, source: Source, stage: RunContext, budget: float, interval: int, probe: Probe | None) -> None:
        self.budget = budget
        self._source = source
        self._stage = stage
        self._interval = interval
        self._probe = probe
        self._controller = KLController()
        self._schedule = sum_schedule(stage.recipe.optim, source.num_steps)
        """For each step, the sum of the scheduled rates up to it, in units of the peak rate."""
        self._losses: list[float] = []
        """The loss of the first step, followed by those since the previous measurement."""

    @abstractmethod
    def _sample_probe(self) -> Probe: ...

    @abstractmethod
    def _choose_bounds(self) -> RateBounds:
        """Return the bounds on the rate for the next steps. This is called once after each measurement."""

    def _count_intervals(self, step: int) -> int:
        """Return how many intervals lie between two measurements at this point of the run."""
        return 1

    def _finish_step(self, metrics: Mapping[str, float]) -> dict[str, float]:
        return self._source.after_step(metrics)

    @property
    def num_steps(self) -> int:
        return self._source.num_steps

    @property
    def ended(self) -> str:
        return self._source.ended if isinstance(self._source, Rounds) else ""

    @property
    def pace(self) -> Pace:
        pace = self._source.pace if isinstance(self._source, Rounds) else Pace()
        return replace(pace, rate=pace.rate * self._controller.factor)

    def __iter__(self) -> Iterator[list[TokenBatch]]:
        self._get_probe()  # It must be sampled before the first step changes the weights.
        return iter(self._source)

    def remake(self) -> list[TokenBatch]:
        return self._source.remake()

    def after_step(self, metrics: Mapping[str, float]) -> dict[str, float]:
        source_metrics = self._finish_step(metrics)
        self._losses.append(metrics["loss"])

        step = self._stage.step()
        intervals = self._count_intervals(step)
        is_due = step % (intervals * self._interval) == 0 or step >= self.num_steps
        if not is_due:
            return source_metrics
        return source_metrics | self._adjust_rate(step, intervals, has_gradient=metrics.get("grad_norm", 0.0) > 0)

    def _adjust_rate(self, step: int, intervals: int, *, has_gradient: bool) -> dict[str, float]:
        """Measure the movement, let the controller choose the next rate, and return the metrics."""
        started = time.monotonic()
        with self._stage.phases.measure("steering"):
            movement = self._get_probe().measure(self._stage)
        bounds = self._choose_bounds()

        # The controller counts a step by its scheduled rate, so a step at half the peak rate is half a step.
        schedule = self._schedule
        previous_step = max(0, step - intervals * self._interval)
        target_step = len(schedule) // 2 if bounds.doubles_pace else len(schedule) - 1
        self._controller.update(
            movement,
            budget=self.budget,
            steps_taken=schedule[step] - schedule[previous_step],
            steps_left=max(0.0, schedule[target_step] - schedule[step]),
            may_grow=bounds.may_grow and has_gradient and step < GROWTH_PHASE * self.num_steps,
            floor=bounds.floor,
            limit=bounds.limit,
            intervals=intervals,
            saturates=bounds.saturates,
        )
        del self._losses[1:]

        return {
            "steering/kl": movement.kl,
            "steering/round_kl": movement.round_kl,
            "performance/seconds_steering": time.monotonic() - started,
        }

    def _get_probe(self) -> Probe:
        if self._probe is None:
            with self._stage.phases.measure("steering"):
                self._probe = self._sample_probe()
        return self._probe

    def state_dict(self) -> dict[str, Any]:
        # At step 0, only a run that was never restarted has a probe yet. A resumed run samples the same one again.
        probe = asdict(self._probe) if self._probe and self._stage.step() else None

        # Every checkpoint has all of these entries. The constants are those of an offline run, and
        # `OnlineSteering` and `Convergence` replace them.
        steering = {
            "controller": asdict(self._controller),
            "is_capped": True,
            "probe": probe,
            "scores": [],
            "losses": self._losses,
            "round_means": [],
            "ending": None,
        }
        return {**self._source.state_dict(), "steering": steering}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self._source.load_state_dict(state)
        if steering := state.get("steering"):  # It is missing in a fork of a run with a fixed learning rate.
            self._controller = KLController(**steering["controller"])
            self._losses = list(steering["losses"])
            self._probe = Probe(**steering["probe"]) if steering["probe"] else None

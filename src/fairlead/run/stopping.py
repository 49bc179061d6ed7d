"""Decides when a run ends before its planned number of steps, and says why."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from statistics import fmean
from typing import Any, NamedTuple

from fairlead.config import Recipe
from fairlead.results.diagnostics.plateau import choose_window, has_levelled_off
from fairlead.run.callbacks import Callbacks
from fairlead.run.monitoring.overoptimisation import OveroptimisationMonitor
from fairlead.run.monitoring.retention import Retention
from fairlead.run.monitoring.steering.online import OnlineSteering, has_open_length
from fairlead.training.early_stopping import EarlyStopping
from fairlead.training.loop import Clock
from fairlead.types import Pace, Rounds, Source, TokenBatch

SPENT_SHARE = 0.85
"""A run at twice the pace ends at this share of its KL budget. Its rate is too low to matter by then."""
VERIFIER_PATIENCE = 3
"""A run with a verifier ends after this many evaluations without a new best score."""


@dataclass(frozen=True, slots=True)
class Stop:
    reason: str
    """It is empty if the run has simply reached its length."""
    is_abrupt: bool = False
    """Whether the run ended at an arbitrary step, which has yet to be evaluated and saved as the last one."""


class Stopping:
    """Combines the rules that stop a run after a step and its evaluation. A source may also run out early."""

    def __init__(
        self, source: Source, patience: EarlyStopping, monitor: OveroptimisationMonitor, callbacks: Callbacks
    ) -> None:
        self._source = source
        self.patience = patience
        self._monitor = monitor
        self._callbacks = callbacks
        self._announced_steps = source.num_steps
        """The length of the run as the observers of the latest step saw it."""

    def is_due(self) -> bool:
        """Return whether to stop. The training loop asks before its first step, and after every step."""
        self._announced_steps = self._source.num_steps
        return self.patience.is_over or self._monitor.should_stop or self._callbacks.has_stopped

    def explain(self, step: int) -> Stop:
        """Return why the training loop has ended at ``step``."""
        if self.patience.is_over:
            return Stop(self.patience.describe())

        had_steps_left = step < self._announced_steps
        if had_steps_left and self._monitor.should_stop:
            return Stop(f"the reward was over-optimised after step {self._monitor.best_step}")
        if had_steps_left and self._callbacks.has_stopped:
            return Stop("a callback ended the run", is_abrupt=True)
        reason = self._source.ended if isinstance(self._source, Rounds) else ""
        return Stop(reason, is_abrupt=had_steps_left)


def end_at_convergence(source: Source, recipe: Recipe, clock: Clock, retention: Retention | None) -> Source:
    """Return a source that ends when more rounds would not help, if the run's length is open, or else ``source``."""
    if isinstance(source, OnlineSteering) and has_open_length(recipe):
        return Convergence(source, clock, retention)
    return source


class _End(NamedTuple):
    step: int
    reason: str


class Convergence:
    """A `Source` that yields the steps of an online run until more rounds would not help.

    It decides before the observers see a step, and shortens `num_steps`, so that they treat that step as the last one.
    """

    def __init__(self, steering: OnlineSteering, clock: Clock, retention: Retention | None) -> None:
        self._steering = steering
        self._clock = clock
        self._retention = retention
        self._end: _End | None = None

    def after_step(self, metrics: Mapping[str, float]) -> dict[str, float]:
        new_metrics = self._steering.after_step(metrics)
        was_measured = "steering/kl" in new_metrics
        if was_measured and self._clock.step < self.num_steps:
            reason = self._find_reason(new_metrics["steering/kl"])
            if reason is not None:
                self._end = _End(self._clock.step, reason)
        return new_metrics

    def _find_reason(self, kl: float) -> str | None:
        steering = self._steering
        learns_beyond_budget = steering.floor > 0
        if steering.is_fast and kl >= SPENT_SHARE * steering.budget and not learns_beyond_budget:
            return f"the model has moved by {kl:.2g} of the {steering.budget:g} nats of optim.kl_budget"

        # The budget does not limit a run that follows its held-out score, so these two rules do.
        scores = steering.verified_scores
        if len(scores) > VERIFIER_PATIENCE and max(scores[-VERIFIER_PATIENCE:]) <= max(scores[:-VERIFIER_PATIENCE]):
            return f"the held-out score has not exceeded {max(scores):.3g} in {VERIFIER_PATIENCE} evaluations"
        if scores and self._retention is not None and self._retention.lasting_harm:
            return f"despite retention, {self._retention.lasting_harm}"

        num_rounds = steering.num_steps // steering.rounds.steps_per_round
        window = choose_window(num_rounds)
        # An early gain, such as that from learning a format, makes later progress look small.
        if has_levelled_off(steering.round_means, window) and not steering.is_heldout_rising(2 * window):
            return f"the mean score has levelled off at {fmean(steering.round_means[-window:]):.3g}"
        return None

    @property
    def num_steps(self) -> int:
        return self._end.step if self._end else self._steering.num_steps

    @property
    def ended(self) -> str:
        return self._end.reason if self._end else self._steering.ended

    @property
    def pace(self) -> Pace:
        return self._steering.pace

    def __iter__(self) -> Iterator[list[TokenBatch]]:
        if self._end:  # The run was resumed from its last checkpoint.
            return
        for micro_batches in self._steering:
            yield micro_batches
            if self._end:
                return

    def remake(self) -> list[TokenBatch]:
        return self._steering.remake()

    def state_dict(self) -> dict[str, Any]:
        state = self._steering.state_dict()
        state["steering"]["ending"] = self._end
        return state

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self._steering.load_state_dict(state)
        ending = state.get("steering", {}).get("ending")
        self._end = _End(*ending) if ending else None

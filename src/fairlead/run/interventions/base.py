"""The interface of an intervention, and what it gets from the run when it is created."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from contextlib import AbstractContextManager
from dataclasses import dataclass
from typing import Any, ClassVar

from torch import Tensor

from fairlead.algorithms.shared.context import RunContext
from fairlead.algorithms.shared.online.rollout_source import RolloutSource
from fairlead.run.interventions.catalog import CATALOG
from fairlead.run.interventions.evidence import CheckpointEvidence, EvaluationEvidence, ScoredRound, StepEvidence
from fairlead.training.gradient import AddedPass
from fairlead.types import Algorithm, Pass

Calibration = dict[str, Any]
"""The figures that an intervention has measured before the first step, as JSON."""


class NotApplicableError(Exception):
    """An intervention raises this while it is created, with the reason why the run goes without it."""


@dataclass(frozen=True, slots=True)
class Setup:
    stage: RunContext
    algorithm: Algorithm[Any]
    num_steps: int
    rounds: RolloutSource | None
    """The source of an online run."""
    calibrate: Callable[[str, Callable[[], Calibration]], Calibration]
    """Returns the stored calibration of a name, or else measures and stores it."""
    use_start: Callable[[], AbstractContextManager[None]]
    """Gives the model its starting weights within a block. This works only once training has begun."""
    make_room: Callable[[int], bool]
    """Prepares the memory for responses of a higher length limit, and returns whether they fit."""
    named: Collection[str] = ()
    """The interventions that the user has named in `train.interventions`."""


@dataclass(frozen=True, slots=True)
class Action:
    """A row of interventions.jsonl."""

    change: str
    reason: str
    is_announced: bool = False
    """Whether the terminal and the verdict show it. Actions that recur in every round are only recorded."""


class Intervention:
    """Changes one thing about a run. Each method does nothing by default, and all ranks call it together.

    It is created while the model has its starting weights, also in a run that is resumed.
    """

    name: ClassVar[str]
    """Its switch in `train.interventions`, the last part of its metric, and its key in the stored state."""
    needs_movement: ClassVar[bool] = False
    restrains_policy: ClassVar[bool] = False
    """Whether its added pass holds the policy near its start on purpose."""

    needs_start: bool = False
    """Whether the starting weights must be kept."""
    rate_factor: float = 1.0
    """It multiplies the learning rate of the next step."""
    response_limit: int | None = None
    """If set, it replaces `max_new_tokens`."""
    stop_reason: str = ""
    """If set, the present step is the last one."""

    def __init__(self, setup: Setup) -> None:
        self._setup = setup
        self._stage = setup.stage

    def describe(self) -> str:
        """Return the intervention's part of the objective, in the form of `Entry.summary`."""
        return CATALOG[self.name].summary

    # --- the reward and the loss ---

    def adjust_scores(self, scored: ScoredRound) -> Tensor | None:
        """Return a term [S] that is added to the scores."""
        return None

    def adjust_passes(self, passes: tuple[Pass, ...]) -> tuple[Pass, ...]:
        """Return the passes of training. The held-out loss is computed with the algorithm's own."""
        return passes

    def build_pass(self, step: int) -> AddedPass | None:
        """Return a further pass for a step, with this rank's micro-batches."""
        return None

    # --- the rate and the length ---

    def decide(self, evidence: StepEvidence) -> Action | None:
        """Update `rate_factor` or `response_limit` after a step, and return what changed."""
        return None

    def review(self, evidence: EvaluationEvidence) -> Action | None:
        """Set `stop_reason` after the step's evaluation. A resumed run calls this once more, without metrics."""
        return None

    def get_metric(self) -> float | None:
        """Return the value of `interventions/NAME` for the latest step."""
        return None

    # --- the delivered weights ---

    def choose_step(self, evidence: CheckpointEvidence) -> int | None:
        """Return the step whose weights are saved instead of the last ones."""
        return None

    # --- checkpoints ---

    def state_dict(self) -> dict[str, Any]:
        return {}

    def load_state_dict(self, state: Mapping[str, Any]) -> None: ...

    def _stop(self, reason: str) -> Action:
        self.stop_reason = reason
        return Action("ended the run", reason, is_announced=True)

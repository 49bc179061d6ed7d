"""The read-only measurements that a run passes to its interventions."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from fairlead.results.diagnostics.defects import ParsedResponse
from fairlead.rollout.buffer import Experience
from fairlead.training.kl_controller import Movement


@dataclass(frozen=True, slots=True)
class ScoredRound:
    """This rank's share of a round that has just been scored."""

    experience: Experience
    responses: Sequence[ParsedResponse]


@dataclass(frozen=True, slots=True)
class RoundEvidence:
    """The training rounds of an online run so far."""

    new: Experience | None
    """The round that this step began, if it began one."""
    distinct_scores: Sequence[float]
    """Enough of the scores so far to tell whether the reward is a sum of pass/fail checks."""
    has_verifier: bool
    has_signal: bool
    """Whether the responses of the present round have different scores, and the policy is learning from them."""
    steps_per_round: int


@dataclass(frozen=True, slots=True)
class MeasuredMovement:
    movement: Movement
    previous_step: int
    """The step of the measurement before this one."""
    intervals: int
    """It is above 1 if measurements were skipped."""
    floor: float
    """The factor on the learning rate that remains when the budget is spent."""


@dataclass(frozen=True, slots=True)
class StepEvidence:
    """The state after an optimizer step. It has nothing from an evaluation, so their interval cannot matter."""

    step: int
    num_steps: int
    loss: float
    has_gradient: bool
    is_restrained: bool
    """Whether the loss has a term that holds the policy near its start on purpose."""
    rounds: RoundEvidence | None
    """It is None in an offline run."""
    measured: MeasuredMovement | None
    """It is None unless the KL was measured after this step."""


@dataclass(frozen=True, slots=True)
class EvaluationEvidence:
    """The state after a step's evaluation. Only interventions that the user has asked for by name read it."""

    step: int
    num_steps: int
    metrics: Mapping[str, float]
    overoptimised_after: int | None
    """If the reward is over-optimised, the last evaluated step at which it was not."""


@dataclass(frozen=True, slots=True)
class CheckpointEvidence:
    """The steps that a finished run could go back to."""

    best_step: int | None
    overoptimised_after: int | None

"""The definition of a convergence case: a task, trainer settings, the expected optimum and a tolerance."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

from torch import Tensor

from fairlead.apps.conformance.tasks import Task

Rows = list[dict[str, Any]]
KL = "KL(policy, optimum)"


@dataclass(frozen=True, slots=True)
class CaseOutcome:
    """The log-probabilities of every response [P, N] before and after a run. For a reward model, `after` is its
    scores.
    """

    task: Task
    before: Tensor
    after: Tensor


@dataclass(frozen=True, slots=True)
class Case:
    name: str
    algorithm: str
    task: Task
    settings: Mapping[str, Any]
    rows: Rows
    distance: Callable[[CaseOutcome], float]
    measure: str
    bound: float
    reaches: str
    """A description of the optimum."""
    reward: Callable[..., list[float]] | None = None
    """The reward function that the trainer optimises."""
    environment: Callable[[], Any] | None = None
    teacher_seed: int | None = None
    """The seed of the random model that is the teacher."""
    agent: Callable[..., float | None] | None = None
    needs_server: bool = False
    """Whether the case samples through `vllm_servers`."""


def prompts(task: Task, copies: int = 1) -> Rows:
    return [{"prompt": prompt} for prompt in task.prompts for _ in range(copies)]

"""Warns when the policy has hardly changed after a third of the run."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from typing import Any

from fairlead.alarms.rule import Finding
from fairlead.algorithms.shared.context import RunContext
from fairlead.algorithms.shared.probe import compute_logprobs, sum_kl
from fairlead.data.render import Tree
from fairlead.types import Progress, Prompt

NUM_TEXTS, NUM_TOKENS = 8, 64
MIN_STEPS = 4
"""Shorter runs end before a warning would be useful."""
MIN_MOVEMENT = 5e-4
"""The mean k3 per token below which the policy counts as unchanged: about 3 % in each token's probability."""


class MovementCheck:
    """An observer that compares the log-probabilities of a few training texts with their initial values, once.

    It costs two small forward passes per run and needs neither sampling nor a reference model. All ranks take part.
    """

    def __init__(self, stage: RunContext, warn: Callable[[int, str, str], None]) -> None:
        self._stage, self._warn = stage, warn
        self._initial: list[float] = []

    def start(self, num_steps: int) -> None:
        if "policy" in self._stage.models.roles and num_steps >= MIN_STEPS:
            self._initial = self._compute_logprobs()

    def after_step(self, progress: Progress) -> None:
        if not self._initial or progress.step < math.ceil(progress.num_steps / 3):
            return
        movement = sum_kl(self._initial, self._compute_logprobs()) / len(self._initial)
        self._initial = []
        if movement < MIN_MOVEMENT and self._stage.ranks.is_main_process:
            self._warn(progress.step, "not_moving", self._explain(movement, progress.metrics))

    def _explain(self, movement: float, metrics: Mapping[str, float]) -> Finding:
        message = f"the policy is not moving: it has changed by {movement:.1g} nats per token so far"
        evidence = [f"learning_rate: {metrics.get('learning_rate', math.nan):.3g}"]
        if metrics.get("objective/scores_std") == 0:
            remedy = "All responses of this round have the same score. Check the reward with `fairlead score`"
            return Finding(f"{message}. {remedy}", cause="reward_constant", evidence=evidence)
        remedy, fix = "Raise optim.learning_rate, or set it to auto", {"optim.learning_rate": "auto"}
        if "optim.learning_rate" in self._stage.recipe.auto:
            remedy, fix = "Check that the reward or the labels distinguish between responses", {}
        return Finding(f"{message}. {remedy}", evidence=evidence, fix=fix)

    def _compute_logprobs(self) -> list[float]:
        renderer, records = self._stage.renderer, list(self._stage.records[:NUM_TEXTS])
        if isinstance(records[0], Prompt):
            texts = renderer.prompt_ids(records)
        else:
            texts = [tree.prompt + tree.responses[0] for tree in renderer.limited(records)[0]]
        ends = [ids[-min(NUM_TOKENS, renderer.max_length) :] for ids in texts if len(ids) > 1]
        return compute_logprobs(self._stage, [Tree(ids[:1], [ids[1:]]) for ids in ends]) if ends else []

    def close(self) -> None: ...

    def state_dict(self) -> dict[str, Any]:
        return {"initial": self._initial}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self._initial = state["initial"]

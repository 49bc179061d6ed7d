"""Warns when the policy has hardly changed after a third of the run."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from typing import Any

from fairlead.algorithms.shared.context import RunContext
from fairlead.algorithms.shared.measurement.logprobs import compute_logprobs, measure_noise, sum_kl
from fairlead.data.rendering.render import Tree
from fairlead.images.markers import keep_last
from fairlead.results.diagnostics.rules.catalog import check_movement
from fairlead.types import Progress, Prompt

NUM_TEXTS = 8
NUM_TOKENS = 64
MIN_STEPS = 4
"""Shorter runs end before a warning would be useful."""


class MovementCheck:
    """An observer that compares the log-probabilities of a few training texts with their initial values, once.

    It costs up to three small forward passes and needs neither sampling nor a reference model. All ranks take part.
    """

    def __init__(self, stage: RunContext, warn: Callable[[int, str, str], None]) -> None:
        self._stage = stage
        self._warn = warn
        self._initial: list[float] = []

    def start(self, num_steps: int) -> None:
        if "policy" in self._stage.models.roles and num_steps >= MIN_STEPS:
            with self._stage.phases.measure("steering"):
                self._initial = self._compute_logprobs()

    def after_step(self, progress: Progress) -> None:
        if not self._initial or progress.step < math.ceil(progress.num_steps / 3):
            return
        with self._stage.phases.measure("steering"):
            logprobs = self._compute_logprobs()
            noise = measure_noise(self._stage, self._compute_logprobs, logprobs)
        movement = max(sum_kl(self._initial, logprobs) - noise, 0.0) / len(logprobs)
        self._initial = []
        is_automatic = "optim.learning_rate" in self._stage.recipe.auto
        finding = check_movement(movement, progress.metrics, has_automatic_rate=is_automatic)
        if finding and self._stage.ranks.is_main_process:
            self._warn(progress.step, "not_moving", finding)

    def _compute_logprobs(self) -> list[float]:
        renderer = self._stage.renderer
        records = list(self._stage.records[:NUM_TEXTS])
        if isinstance(records[0], Prompt):
            texts = renderer.prompt_ids(records)
        else:
            texts = [tree.prompt + tree.responses[0] for tree in renderer.limited(records)[0]]
        trees: list[Tree] = []
        for text in texts:
            ids = keep_last(text, min(NUM_TOKENS, renderer.max_length))
            start = max((index + 1 for index, token in enumerate(ids) if token < 0), default=1)  # After the images.
            if start < len(ids):
                trees.append(Tree(ids[:start], [ids[start:]]))
        return compute_logprobs(self._stage, trees) if trees else []

    def close(self) -> None: ...

    def state_dict(self) -> dict[str, Any]:
        return {"initial": self._initial}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self._initial = state["initial"]

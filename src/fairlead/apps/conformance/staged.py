"""Assemble a real training run and step through it manually, in order to inspect its gradients."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from fairlead.algorithms import find
from fairlead.algorithms.shared.context import RunContext
from fairlead.apps.conformance.tasks import Task
from fairlead.run.loading.build import PythonInputs, assemble
from fairlead.run.settings.resolve import resolve
from fairlead.training.gradient import backward
from fairlead.types import Pass

PERTURBATION_STD = 0.1
"""The standard deviation of the noise that moves the trained weights away from their initial values."""


@dataclass(slots=True)
class AssembledRun:
    """A run before its first step."""

    model: Any
    """The transformers model of the policy or the reward model."""
    stage: RunContext
    source: Any
    passes: tuple[Pass, ...]

    def gradients(self, micro_batches: Any) -> dict[str, Tensor]:
        """Return the gradients of one optimizer step, without updating the weights."""
        for parameter in self.stage.models.trainable.values():
            parameter.grad = None
        metrics = backward(self.stage.models, self.passes, micro_batches)
        self.source.after_step(metrics)
        trained = self.stage.models.trainable.items()
        return {name: parameter.grad.clone() for name, parameter in trained if parameter.grad is not None}

    def steps(self) -> Iterator[list[Any]]:
        return iter(self.source)

    def move(self, seed: int = 7) -> None:
        """Move the trained weights away from the reference by adding reproducible noise."""
        generator = torch.Generator().manual_seed(seed)
        with torch.no_grad():
            for parameter in self.stage.models.trainable.values():
                parameter.add_(
                    PERTURBATION_STD * torch.randn(parameter.shape, generator=generator, dtype=torch.float64)
                )


def assemble_run(
    task: Task,
    algorithm: str,
    settings: Mapping[str, Any],
    rows: list[dict[str, Any]],
    folder: Path,
    *,
    family: str = "opt",
    dtype: torch.dtype = torch.float64,
    reward: Any = None,
) -> AssembledRun:
    """Assemble a run of ``algorithm`` on ``task`` without starting it."""
    overrides = {
        "threads": 1,
        "data.template": "plain",
        "data.cache": "none",
        "data.max_length": task.max_length,
        **settings,
    }
    resolved = resolve({"algorithm": algorithm}, overrides)
    model = task.model(family).to(dtype)
    kind = find(algorithm)
    objects = {} if reward is None else {"reward": reward}
    inputs = PythonInputs(model=model, tokenizer=task.tokenizer(), data=rows, objects=objects)
    stage, _ = assemble(resolved.recipe, kind, inputs, folder)
    return AssembledRun(stage.models.causal, stage, kind.source(stage), kind.passes(resolved.recipe.settings))

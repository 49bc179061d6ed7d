"""The released classes `Trainer` and `SteeredSource`, on top of the classes that replace them."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from fairlead.algorithms.shared.context import RunContext
from fairlead.algorithms.shared.offline.anchor import build_training_passes
from fairlead.algorithms.shared.online.rollout_source import RolloutSource
from fairlead.results.tracking import RunDirectory
from fairlead.run.callbacks import Callbacks
from fairlead.run.data import PythonInputs
from fairlead.run.evaluation import Evaluate
from fairlead.run.monitoring.steering.offline import OfflineSteering
from fairlead.run.monitoring.steering.online import OnlineSteering
from fairlead.run.monitoring.steering.source import Steering
from fairlead.run.trainer import TrainingRun
from fairlead.run.training_plan import TrainingPlan, find_outline
from fairlead.types import Algorithm, Source


class Trainer(TrainingRun):
    def __init__(
        self,
        directory: RunDirectory,
        stage: RunContext,
        algorithm: Algorithm[Any],
        source: Source,
        evaluate: Evaluate,
        callbacks: Callbacks,
    ) -> None:
        outline = find_outline(source)
        stage.position.set_length(source.num_steps, outline)
        passes = (*build_training_passes(algorithm, stage), *outline.added_passes)
        stage = replace(stage, folder=directory.path)
        plan = TrainingPlan(stage, algorithm, source, passes, evaluate, source.num_steps)
        super().__init__(plan, PythonInputs(callbacks=callbacks._callbacks))


class SteeredSource(OfflineSteering):
    def __new__(cls, source: Source, stage: RunContext, budget: float, *, is_strict: bool) -> Steering:
        if isinstance(source, RolloutSource):
            return OnlineSteering(source, stage, budget, is_strict=is_strict)
        return super().__new__(cls)

    def __init__(self, source: Source, stage: RunContext, budget: float, *, is_strict: bool) -> None:
        super().__init__(source, stage, budget)

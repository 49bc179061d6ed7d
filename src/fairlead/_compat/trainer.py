"""The released `Trainer`, `SteeredSource` and `add_steering`, on top of the classes that replace them."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from fairlead._compat.intervention_state import convert_steering
from fairlead.algorithms import find
from fairlead.algorithms.shared.context import RunContext
from fairlead.config.automatic import chosen_values
from fairlead.results.tracking import RunDirectory
from fairlead.run.callbacks import Callbacks
from fairlead.run.data import PythonInputs
from fairlead.run.evaluation import Evaluate
from fairlead.run.interventions.applied import IntervenedSource
from fairlead.run.interventions.budget import get_budget, is_strict
from fairlead.run.interventions.catalog import Job, list_defaults
from fairlead.run.interventions.opening import Variant, open_interventions
from fairlead.run.steering import is_steerable
from fairlead.run.trainer import TrainingRun
from fairlead.run.training_plan import TrainingPlan, find_outline
from fairlead.types import Algorithm, Source


def _list_unsteered(job: Job) -> set[str]:
    """A script steers its source itself, if at all."""
    return list_defaults(job) - {"kl_steering", "stop_at_budget", "stop_at_plateau", "stop_on_harm"}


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
        stage = replace(stage, folder=directory.path)
        interventions = open_interventions(stage, algorithm, source, Variant(_list_unsteered))
        passes = (*interventions.adjust_passes(tuple(algorithm.passes(stage.settings))), *outline.added_passes)

        source = IntervenedSource(source, interventions, stage)
        plan = TrainingPlan(stage, algorithm, source, passes, evaluate, source.num_steps, interventions)
        super().__init__(plan, PythonInputs(callbacks=callbacks._callbacks))


class _OnlySteering(Variant):
    def choose(self, stage: RunContext) -> list[str]:
        return ["kl_steering"]


class SteeredSource(IntervenedSource):
    """It keeps the state of its steering in that of the source."""

    def __init__(self, source: Source, stage: RunContext, budget: float, *, is_strict: bool) -> None:
        recipe = stage.recipe
        automatic = {key: value for key, value in chosen_values(recipe).items() if key != "optim.kl_budget"}
        automatic |= {} if is_strict else {"optim.kl_budget": budget}
        optim = recipe.optim.model_copy(update={"kl_budget": budget})
        stage = replace(stage, recipe=recipe.model_copy(update={"optim": optim, "auto": automatic}), notes=[])
        super().__init__(source, open_interventions(stage, find(recipe.algorithm), source, _OnlySteering()), stage)

    def state_dict(self) -> dict[str, Any]:
        return {**super().state_dict(), "interventions": self._interventions.state_dict()}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        super().load_state_dict(state)
        self._interventions.load_state_dict(state.get("interventions") or convert_steering(state.get("steering")))


def add_steering(source: Source, stage: RunContext) -> Source:
    if not is_steerable(source, stage):
        return source
    return SteeredSource(source, stage, get_budget(stage), is_strict=is_strict(stage))

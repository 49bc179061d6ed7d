"""Asks the algorithm what to train on, and adds the run's interventions."""

from __future__ import annotations

from collections.abc import Callable, Collection
from dataclasses import dataclass
from typing import Any

from fairlead.algorithms.shared.context import RunContext
from fairlead.errors import ConfigError
from fairlead.run.inputs.data import PythonInputs
from fairlead.run.inputs.preflight import estimate_judge_cost
from fairlead.run.interventions.applied import IntervenedSource, Interventions
from fairlead.run.interventions.catalog import Job
from fairlead.run.interventions.objective import describe_objective
from fairlead.run.interventions.opening import check_inputs, open_interventions
from fairlead.run.loop.evaluation import Evaluate, build_evaluation
from fairlead.run.loop.length_scaling import adapt_to_response_length
from fairlead.run.monitoring.content_judge import check_reward, create_pairwise_judge
from fairlead.run.monitoring.response_check import can_check_responses
from fairlead.types import Algorithm, Pass, Source, SourceOutline


@dataclass(frozen=True, slots=True)
class TrainingPlan:
    """The batches, the passes and the evaluation of the training loop."""

    stage: RunContext
    """The context with the run's final recipe, in which no automatic setting is left to choose."""
    algorithm: Algorithm[Any]
    source: Source
    passes: tuple[Pass, ...]
    evaluate: Evaluate
    num_steps: int
    """The planned length. That of ``source`` falls if the run ends early."""
    interventions: Interventions

    @property
    def objective(self) -> list[str]:
        """The objective of the run, including its interventions, in one or two sentences."""
        return describe_objective(Job(self.stage.recipe, self.stage.objects), self.interventions.descriptions)


def plan_training(
    stage: RunContext,
    algorithm: Algorithm[Any],
    inputs: PythonInputs,
    new_keys: Collection[str],
    make_room: Callable[[int], bool],
) -> TrainingPlan:
    """Prepare the data and open the rewards. All ranks must call this together, with the starting weights in place.

    ``new_keys`` are the automatic settings that were chosen by this process, and not read from a stored run.
    `Setup` describes ``make_room``.
    """
    _check_judge(stage)
    check_inputs(stage)
    source = algorithm.source(stage)
    outline = find_outline(source)
    stage.position.set_length(source.num_steps, outline)

    stage, probe = adapt_to_response_length(source, stage, new_keys)
    interventions = open_interventions(stage, algorithm, source, probe=probe, make_room=make_room)
    source = IntervenedSource(source, interventions, stage)
    evaluate = build_evaluation(algorithm, stage, inputs)
    passes = (*interventions.adjust_passes(tuple(algorithm.passes(stage.settings))), *outline.added_passes)

    stage.note_pace(source.num_steps)
    stage.notes.extend(estimate_judge_cost(stage, source))
    return TrainingPlan(stage, algorithm, source, passes, evaluate, source.num_steps, interventions)


def _check_judge(stage: RunContext) -> None:
    """Report a mistake in `train.judge` before training, and not after it."""
    if stage.recipe.train.judge is None:
        return
    if not can_check_responses(stage):
        raise ConfigError(
            "train.judge reads the responses of the check, which this run does not have",
            hint="it needs a policy, held-out data and train.check_prompts above 0",
        )
    if create_pairwise_judge(stage.recipe) is None:
        check_reward(stage)
    else:
        stage.notes.append("train.judge: after training, the checked prompts and responses are sent to the judge")


def find_outline(source: Source) -> SourceOutline:
    """Return a source's outline. A custom source need not have one, and often wraps a built-in source that does."""
    for candidate in (source, *getattr(source, "__dict__", {}).values()):
        outline = getattr(candidate, "outline", None)
        if isinstance(outline, SourceOutline):
            return outline
    return SourceOutline()

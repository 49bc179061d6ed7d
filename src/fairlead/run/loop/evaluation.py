"""Builds the function that evaluates a run on its held-out data."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any

from fairlead.algorithms.shared.context import RunContext
from fairlead.algorithms.shared.heldout import HeldoutRecorder
from fairlead.config import Recipe
from fairlead.data.rendering.trees import GivenSplit
from fairlead.errors import ConfigError
from fairlead.results.tracking import RunDirectory
from fairlead.run.inputs.data import PythonInputs
from fairlead.types import Algorithm, Source
from fairlead.utils.devices import keep_random_state

Evaluate = Callable[[], dict[str, float]]


def build_evaluation(algorithm: Algorithm[Any], stage: RunContext, inputs: PythonInputs) -> Evaluate:
    """Return a function that gives the `eval/` metrics, and those of each named set as `eval/sets/NAME/`."""
    if not stage.is_evaluated:
        return dict
    evaluate_main = algorithm.evaluation(stage)
    others = {
        name: algorithm.evaluation(_replace_heldout(stage, split))
        for name, split in inputs.eval_sets.items()
        if split is not inputs.splits["eval"]
    }

    def evaluate() -> dict[str, float]:
        main = evaluate_main()
        metrics = dict(main)
        for name in inputs.eval_sets:
            measured = others[name]() if name in others else main
            metrics |= {key.replace("eval/", f"eval/sets/{name}/", 1): value for key, value in measured.items()}
        return metrics

    return evaluate


def evaluate_and_log(stage: RunContext, evaluate: Evaluate) -> dict[str, float]:
    """Evaluate the present step, and append the value of each example to heldout.jsonl."""
    with stage.heldout.collect(is_logging=True) as rows, keep_random_state(stage.models.device):
        metrics = evaluate()
    if rows and stage.ranks.is_main_process:
        RunDirectory(stage.folder).append("heldout.jsonl", [{"step": stage.step(), **row} for row in rows])
    return metrics


def _replace_heldout(stage: RunContext, split: GivenSplit) -> RunContext:
    """Return a stage with other held-out records, which records nothing for the verdict."""
    return replace(
        stage,
        eval_records=split.records,
        given_splits={**stage.given_splits, "eval": split},
        counts={},
        heldout=HeldoutRecorder(),
    )


def is_evaluation_step(recipe: Recipe, step: int) -> bool:
    """Return whether a step is evaluated even if it is not the last one."""
    every = recipe.train.eval_every
    return step == 0 or (every is not None and step % every == 0)


def schedule_evaluation(
    recipe: Recipe, source: Source, evaluate: Evaluate, *, is_resumed: bool
) -> Callable[[int], dict[str, float]]:
    """Return a function that evaluates at the steps where an evaluation is due, and returns no metrics at others.

    A resumed run skips step 0, because its checkpoint was written after that evaluation.
    """

    def evaluate_if_due(step: int) -> dict[str, float]:
        if step == 0:
            is_due = not is_resumed
        else:
            is_last = step == source.num_steps  # This is read each time, because a source may end early.
            is_due = is_last or is_evaluation_step(recipe, step)
        metrics = evaluate() if is_due else {}
        if step == 0 and metrics:
            _require_metric(recipe.train.best_metric or "", metrics)
        return metrics

    return evaluate_if_due


def _require_metric(best_metric: str, metrics: dict[str, float]) -> None:
    name = best_metric.removeprefix("-")
    if name.startswith("eval/") and name not in metrics:
        raise ConfigError(
            f"the best checkpoint cannot be selected by {name}, which the evaluation does not report",
            hint=f"set train.best_metric (metric_for_best_model in TRL) to one of {', '.join(sorted(metrics))}",
        )

"""The commands of a pipeline. Each one validates a stage's settings and returns a function that runs the stage."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from itertools import dropwhile, pairwise, takewhile
from pathlib import Path
from typing import TYPE_CHECKING, Any

from fairlead.apps.pipeline.markers import list_subject_runs, read_json
from fairlead.apps.pipeline.shared_split import find_earlier_heldout, follow_earlier_split
from fairlead.apps.pipeline.spec import (
    BEGINNING,
    IF_FLAWED,
    IF_REWARD_WORKS,
    Pipeline,
    PipelineStage,
    nest,
    read_pipeline,
)
from fairlead.config.files import suggest
from fairlead.config.resolve import ResolvedRecipe, load_recipe
from fairlead.errors import ConfigError
from fairlead.results.tracking import RunDirectory

if TYPE_CHECKING:
    from fairlead.run.inputs.data import LaterStage

Resolved = tuple[dict[str, Any], Callable[[], Any]] | tuple[dict[str, Any], Callable[[], Any], ResolvedRecipe]
"""The resolved settings of a stage, the function that runs it, and its recipe if it has one."""


def _prepare(stage: PipelineStage) -> Resolved:
    from fairlead.data.prepare import KINDS, check_options, prepare

    settings = nest(stage.settings)
    common_keys = ("path", "text", "seed")
    check_options(stage.subject, {key: value for key, value in settings.items() if key not in common_keys})
    fixed: dict[str, Any] = {"kind": stage.subject, "out": stage.folder}
    if KINDS[stage.subject].find is None:  # This kind of data is generated, so it takes no path.
        fixed["path"] = None
    return {"prepare": stage.subject, **settings}, _bind(prepare, settings, **fixed)


def _train(stage: PipelineStage) -> Resolved:
    run = {"run.name": stage.folder.name, "run.directory": str(stage.folder.parent)}
    resolved = _resolve(stage.subject, stage.settings | run)
    return resolved.as_dict(), partial(_run_stage, resolved, stage), resolved


def _merge(stage: PipelineStage) -> Resolved:
    from fairlead.models.merge import merge

    settings = nest(stage.settings)
    return {"merge": stage.subject, **settings}, _bind(merge, settings, run=stage.subject, out=stage.folder)


def _cross_validate(stage: PipelineStage) -> Resolved:
    from fairlead.evaluation import cross_validate

    options = {key: stage.settings[key] for key in ("folds", "learning_curve") if key in stage.settings}
    resolved = _resolve(stage.subject, {key: value for key, value in stage.settings.items() if key not in options})
    call = partial(cross_validate, resolved, out=stage.folder, **options)
    return {**resolved.as_dict(), **options}, call, resolved


def _baselines(stage: PipelineStage) -> Resolved:
    from fairlead.evaluation.heldout_baselines import compare_with_baselines

    settings = nest(stage.settings)
    call = _bind(compare_with_baselines, settings, run=stage.subject, out=stage.folder)
    return {"baselines": stage.subject, **settings}, call


def _evaluate(stage: PipelineStage) -> Resolved:
    from fairlead.evaluation import evaluate

    pipeline_folder = stage.home
    settings = nest(stage.settings)
    has_reference_run = settings.get("reference") not in (None, BEGINNING)
    reference = {"reference": pipeline_folder / settings["reference"]} if has_reference_run else {}
    run_evaluation = _bind(evaluate, settings | reference, runs=[], out=stage.folder)

    def call() -> None:
        RunDirectory(stage.folder).write_json("metrics.json", run_evaluation(runs=list_subject_runs(stage)))

    return {"evaluate": stage.subject, **settings}, call


def _result(stage: PipelineStage) -> Resolved:
    from fairlead.apps.pipeline.result import publish_result

    return {"result": stage.subject, **stage.settings}, _bind(publish_result, stage.settings, stage=stage)


def _report(stage: PipelineStage) -> Resolved:
    from fairlead.results.diagnostics.runs import get_delivered_stage
    from fairlead.results.report import build_report

    settings = nest(stage.settings)
    write_report = _bind(build_report, settings, runs=[], out=get_report_path(stage))

    def call() -> None:
        runs = list_subject_runs(stage)
        # The run whose model the pipeline hands over is shown with the pipeline's own verdict.
        summary = read_json(stage.home / "summary.json")
        if "model_stage" in summary and stage.home / summary["model_stage"] in runs:
            delivered = get_delivered_stage(summary)
            runs = [*(run for run in runs if delivered is None or run != stage.home / delivered), stage.home]
        write_report(runs=runs)

    return {"report": stage.subject, **settings}, call


def _generate(stage: PipelineStage) -> Resolved:
    from fairlead.inference.samples.generate import OTHERS, GenerateSettings, generate
    from fairlead.inference.samples.settings import parse_command_settings

    settings = dict(stage.settings)
    prompts = _pop_required(settings, "prompts")
    validated = parse_command_settings("generate", settings, GenerateSettings, OTHERS).settings.model_dump(mode="json")
    prompts_file = None if stage.round is None else stage.result.with_name("prompts.jsonl")
    call = _write_once(stage, partial(generate, stage.subject, prompts, settings, prompts_out=prompts_file))
    return {"generate": stage.subject, "prompts": prompts, **nest(settings), **validated}, call


def _write_once(stage: PipelineStage, write: Callable[..., object]) -> Callable[[], None]:
    """Return a call of a command that refuses an existing `out`."""

    def call() -> None:
        if not stage.result.is_file():  # The file exists if the pipeline was killed just before writing the marker.
            write(out=stage.result)

    return call


def _score(stage: PipelineStage) -> Resolved:
    from fairlead.inference.samples.score_samples import RECIPE_SETTINGS, score_samples
    from fairlead.inference.samples.settings import parse_command_settings
    from fairlead.rollout.filters import FilterSettings

    settings = {key: value for key, value in stage.settings.items() if key.split(".")[0] != "reward"}
    reward = _pop_required(nest(stage.settings), "reward")
    validated = parse_command_settings("score", settings, FilterSettings, RECIPE_SETTINGS).settings.model_dump(
        mode="json"
    )
    call = _write_once(stage, partial(score_samples, reward, stage.subject, settings))
    return {"score": stage.subject, "reward": reward, **nest(settings), **validated}, call


def _select(stage: PipelineStage) -> Resolved:
    from fairlead.inference.samples.select import OTHERS, SelectFileSettings, select_file
    from fairlead.inference.samples.settings import parse_command_settings

    settings = stage.settings
    validated = parse_command_settings("select", settings, SelectFileSettings, OTHERS).settings.model_dump(mode="json")
    call = _write_once(stage, partial(select_file, stage.subject, settings))
    return {"select": stage.subject, **nest(settings), **validated}, call


STAGE_RESOLVERS: dict[str, Callable[[PipelineStage], Resolved]] = {
    "prepare": _prepare,
    "train": _train,
    "merge": _merge,
    "cross_validate": _cross_validate,
    "baselines": _baselines,
    "evaluate": _evaluate,
    "result": _result,
    "report": _report,
    "generate": _generate,
    "score": _score,
    "select": _select,
}


@contextmanager
def isolate_stage() -> Iterator[None]:
    """Restore the thread count and free memory on exit, so that a stage does not affect later ones in the process."""
    import torch

    from fairlead.utils.devices import release_memory

    threads = torch.get_num_threads()
    try:
        yield
    finally:
        torch.set_num_threads(threads)
        release_memory()


def _pop_required(settings: dict[str, Any], key: str) -> Any:
    """Remove and return a setting. Raises ConfigError if it is missing."""
    if settings.get(key) is None:
        raise ConfigError(f"{key} is required", hint=f"add {key} to the stage")
    return settings.pop(key)


def _resolve(recipe: Any, settings: Mapping[str, Any]) -> ResolvedRecipe:
    """Resolve a stage's recipe, and check that it specifies data and a model."""
    from fairlead.algorithms import get_settings_class
    from fairlead.run.settings.resolve import add_adapter_if_quantised, list_example_task, upgrade_source

    recipe = upgrade_source(recipe)
    # The model is not inspected here, because an earlier stage may not have produced it yet.
    resolved = load_recipe(recipe, add_adapter_if_quantised(recipe, settings), settings_of=get_settings_class)
    if resolved.recipe.common.agent and (example := list_example_task(resolved)):
        return _resolve(recipe, {**settings, **example})
    data = resolved.recipe.data
    model = resolved.recipe.model
    for key, is_given in (("data.path", data.path), ("model.path", model.path or model.scratch)):
        if not is_given:
            raise ConfigError(f"{key} is required", hint=f"add {key} to the stage")
    return resolved


def _bind(function: Callable[..., Any], settings: dict[str, Any], **fixed: Any) -> Callable[..., Any]:
    """Bind settings to ``function``, and report unknown or missing arguments before any stage runs."""
    parameters = inspect.signature(function).parameters.values()
    defaults = {p.name: p.default for p in parameters if p.name not in fixed and p.kind is not p.VAR_KEYWORD}
    takes_any = any(p.kind is p.VAR_KEYWORD for p in parameters)
    for key in settings:
        if key in fixed or (key not in defaults and not takes_any):
            raise ConfigError(f"unknown setting {key!r}", hint=suggest(key, defaults))
    for key, default in defaults.items():
        if default is inspect.Parameter.empty and settings.get(key) is None:
            raise ConfigError(f"{key} is required", hint=f"add {key} to the stage")
    return partial(function, **fixed, **settings)


def _run_stage(resolved: ResolvedRecipe, stage: PipelineStage) -> None:
    """Start or resume training, unless the run had already finished when the pipeline was killed."""
    from fairlead.run.inputs.data import PythonInputs
    from fairlead.run.train import run_stage

    run = RunDirectory(stage.folder)
    if read_json(run.summary).get("status") != "finished" or not run.model.is_dir():
        resolved = follow_earlier_split(resolved, stage)
        pipeline = read_pipeline(stage.home / "pipeline.yaml", folder=stage.home)
        inputs = PythonInputs(
            later_stages=_list_later_stages(pipeline, stage),
            was_estimated=_was_estimated(pipeline, stage),
            is_provisional=stage.keep_if_better and any(each.verb == "result" for each in pipeline.stages),
            num_compared=sum(each.keep_if_better for each in pipeline.stages),
            judged_by=_find_working_judge(stage),
            heldout_hashes=find_earlier_heldout(resolved, stage),
        )
        run_stage(resolved, inputs, folder=run.path)


def _find_working_judge(stage: PipelineStage) -> str | None:
    """A reward model that has learned only noise or length would favour the wrong responses."""
    from fairlead.results.diagnostics.doubts import find_reward_failure

    if stage.judged_by is None or find_reward_failure(stage.home / stage.judged_by):
        return None
    return stage.judged_by


def _was_estimated(pipeline: Pipeline, present: PipelineStage) -> bool:
    """Return whether the stage before this one has included it in its estimate of the time."""
    before = [previous for previous, stage in pairwise(pipeline.numbered_stages) if stage.name == present.name]
    expected = [later for previous in before for later in _list_later_stages(pipeline, previous)]
    return any(later.name == present.name and later.has_same_inputs for later in expected)


def _list_later_stages(pipeline: Pipeline, present: PipelineStage) -> list[LaterStage]:
    """Only in a plan of `align` is it known what the later stages will read."""
    from fairlead.run.inputs.data import LaterStage

    if not pipeline.is_alignment:
        return []

    stages = pipeline.numbered_stages
    own, *later = dropwhile(lambda stage: stage.name != present.name, stages)  # `present` may name pinned data.
    # A reward model is expected to work, and a model to have flaws. Other conditions mark a stage as a reserve.
    usual = (IF_REWARD_WORKS, IF_FLAWED)
    expected = takewhile(lambda stage: stage.condition is None or stage.condition.key in usual, later)
    policies = {pipeline.content["about"]["model"], *(str(stage.folder) for stage in stages)}

    def has_same_inputs(stage: PipelineStage) -> bool:
        models = {each.settings.get("model.path") for each in (own, stage)}
        return stage.settings.get("data.path") == own.settings.get("data.path") and models <= policies

    return [
        LaterStage(stage.name, _resolve(stage.subject, stage.settings).recipe, has_same_inputs(stage))
        for stage in expected
    ]


def get_report_path(stage: PipelineStage) -> Path:
    """Return the path of a report stage's HTML file."""
    return stage.folder.with_suffix(".html")

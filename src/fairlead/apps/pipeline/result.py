"""The `result` command, which turns a pipeline's folder into a finished run with one model and one verdict."""

from __future__ import annotations

import shutil
from collections.abc import Sequence
from pathlib import Path

import yaml

from fairlead.apps.pipeline.markers import list_subject_runs, read_omitted
from fairlead.apps.pipeline.spec import PipelineStage, read_pipeline
from fairlead.errors import FairleadError, Interrupted, RunError, describe_error
from fairlead.results.diagnostics import damage
from fairlead.results.diagnostics.outcome import Result, Verdict, read_verdict
from fairlead.results.tracking import RunDirectory
from fairlead.utils import system
from fairlead.utils.files import move

CAVEATS = (Result.DAMAGED, Result.WORSE, Result.OVEROPTIMISED, Result.SPECIALISED, Result.UNCONFIRMED)
"""The results of an earlier run that still hold for a model which continues it, the gravest first."""


def publish_result(stage: PipelineStage) -> None:
    """Hand over the last of the stage's runs that did no harm, judged against the model that the first began with."""
    runs = list_subject_runs(stage)
    final = next((run for run in reversed(runs) if read_verdict(run).is_usable), runs[-1])
    chain = runs[: runs.index(final) + 1]
    origin = RunDirectory(runs[0]).read_recipe()["model"]["path"]

    verdict, record = _judge_chain(chain, origin, stage.folder / ".comparison")
    verdict.warnings += _describe_failed_conditions(stage)
    for run in runs[len(chain) :]:
        verdict.warnings.append(
            f"The model is that of {final}, because the verdict on {run} is: {read_verdict(run).title}."
        )
    if verdict.result is Result.IMPROVED:
        verdict.next = f"fairlead chat {system.quote(str(stage.home))}"

    home = RunDirectory(stage.home)
    try:
        _copy_run(RunDirectory(final), home, origin)
        if record is not None:
            home.write_json(damage.FILE_NAME, record)
        _link_model(RunDirectory(final), home, verdict)
    except OSError as error:
        raise RunError(
            f"cannot write the result to {home.path}: {error.strerror or error}",
            hint=f"free some disk space or fix the permissions, and run the same command; the model is in {final}",
        ) from error

    summary = RunDirectory(final).read_json("summary.json")
    summary |= {"stage": home.path.name, "model_stage": final.relative_to(home.path).as_posix()}
    summary["verdict"] = verdict.as_dict()
    for directory in (home, RunDirectory(stage.folder)):  # The pipeline adds the latter to its own summary.
        directory.write_json("summary.json", summary)


def _judge_chain(runs: Sequence[Path], origin: str | None, scratch: Path) -> tuple[Verdict, damage.CheckRecord | None]:
    """Return the verdict on the last run against ``origin``, and the responses if they were sampled anew."""
    from fairlead.run.chain import judge_against

    own = read_verdict(runs[-1])
    if len(runs) == 1:
        return own, None

    by_stage = "; ".join(f"{run.name}: {read_verdict(run).title}" for run in runs)
    shutil.rmtree(scratch, ignore_errors=True)
    scratch.mkdir()
    try:
        if origin is None:
            raise FairleadError("the first stage began with random weights")
        judged = judge_against(runs[-1], origin, scratch)
    except Interrupted:
        raise
    except Exception as error:  # For example, the model needs several GPUs. That must not cost the result.
        results = {read_verdict(run).result for run in runs}
        own.result = next((result for result in CAVEATS if result in results), own.result)
        reason = error.message if isinstance(error, FairleadError) else describe_error(error)
        own.add_cause(
            f"Each stage was compared with the one before it ({by_stage}), and the figures are the last one's."
        )
        own.warnings.append(f"The model could not be compared with the first one directly: {reason}")
        return own, None
    finally:
        shutil.rmtree(scratch, ignore_errors=True)

    verdict = judged.verdict
    verdict.add_cause(f"This is compared with {origin}. Compared with their own starts, the stages are {by_stage}.")
    verdict.selection = own.selection
    verdict.scale = own.scale
    verdict.learning = own.learning
    verdict.actions = own.actions
    verdict.salvage = own.salvage
    verdict.full_check = own.full_check
    return verdict, None if judged.check is None else judged.check.record


def _describe_failed_conditions(stage: PipelineStage) -> list[str]:
    omitted = read_omitted(stage.home)
    stages = read_pipeline(stage.home / "pipeline.yaml", folder=stage.home).stages
    return [
        f"{omitted[each.name]} The stage {each.name} was therefore omitted."
        for each in stages
        if each.name in omitted and each.condition is not None and each.condition.must_work
    ]


def _copy_run(source: RunDirectory, home: RunDirectory, origin: str | None) -> None:
    """Copy the logs and the settings, so that every command can read ``home`` like the run itself."""
    for pattern in ("[!.]*.json", "*.jsonl", source.log.name):
        for file in source.path.glob(pattern):
            if file != source.summary:
                shutil.copy(file, home.path)
    shutil.rmtree(home.evaluation, ignore_errors=True)  # It is that of the previous result.
    if source.evaluation.is_dir():
        shutil.copytree(source.evaluation, home.evaluation)

    recipe = source.read_recipe()
    recipe["run"] = {"name": home.path.name, "directory": str(home.path.parent)}
    recipe["model"]["path"] = origin or recipe["model"]["path"]  # `evaluate` and `compare` use it as the reference.
    home.write_text(home.recipe.name, yaml.safe_dump(recipe, sort_keys=False, allow_unicode=True))
    home.write_json(home.manifest.name, source.read_manifest() | {"name": home.path.name})


def _link_model(source: RunDirectory, home: RunDirectory, verdict: Verdict) -> None:
    """The weights are hard links where the file system has them, so they take no further space."""
    from fairlead.models.saving.card import write_card
    from fairlead.run.save import link_or_copy

    temporary = home.path / ".writing-model"
    shutil.rmtree(temporary, ignore_errors=True)
    shutil.copytree(source.model, temporary, copy_function=link_or_copy)
    write_card(temporary, source.path, verdict=verdict)
    shutil.rmtree(home.model, ignore_errors=True)
    move(temporary, home.model)

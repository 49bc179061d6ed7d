"""The `result` command, which turns a pipeline's folder into a finished run with one model and one verdict."""

from __future__ import annotations

import shutil
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import yaml

from fairlead.apps.pipeline.decisions import choose_chain, find_costly_chain, list_fallbacks, read_decision
from fairlead.apps.pipeline.markers import list_subject_runs, read_json, read_omitted
from fairlead.apps.pipeline.spec import IF_REWARD_WORKS, PipelineStage, read_pipeline
from fairlead.data import history
from fairlead.errors import FairleadError, Interrupted, RunError, describe_error
from fairlead.results.diagnostics import damage, user_metric
from fairlead.results.diagnostics.outcome import Result, UserMetric, Verdict, read_verdict
from fairlead.results.diagnostics.runs import read_run
from fairlead.results.diagnostics.verdict import revise_result
from fairlead.results.tracking import RunDirectory
from fairlead.utils import system
from fairlead.utils.files import move

CAVEATS = (Result.DAMAGED, Result.WORSE, Result.OVEROPTIMISED, Result.SPECIALISED, Result.UNCONFIRMED)
"""The results of an earlier run that still hold for a model which continues it, the gravest first."""


@dataclass(frozen=True, slots=True)
class _Outcome:
    """The model of a chain's last run, judged against the start of its first."""

    chain: Sequence[Path]
    verdict: Verdict
    record: damage.CheckRecord | None = None
    """The responses, if they were sampled anew."""
    repaired_model: Path | None = None
    repaired_scores: user_metric.MetricRecord | None = None


def publish_result(stage: PipelineStage, *, repair: bool = False) -> None:
    """Hand over the best model of the stage's runs, judged against the model that the first began with.

    With ``repair``, a damaged model is trained against its own defects, and kept if that makes it sound.
    """
    runs = list_subject_runs(stage)
    scratch = stage.folder / ".comparison"
    try:
        outcome = _repair_later_stage(runs, scratch) if repair else None
        if outcome is None:
            outcome = _judge_best_chain(runs, scratch, repair=repair)
        outcome.verdict.warnings += _describe_failed_rewards(stage)
        summary = _hand_over(stage.home, runs, outcome)
    finally:
        shutil.rmtree(scratch, ignore_errors=True)

    for folder in (stage.home, stage.folder):  # The pipeline adds the latter to its own summary.
        RunDirectory(folder).write_json("summary.json", summary)


def _repair_later_stage(runs: Sequence[Path], scratch: Path) -> _Outcome | None:
    """Return the repaired model of a stage that has learned more than the best one, but was set aside as damaged."""
    chain = find_costly_chain(runs)
    if not chain or runs.index(chain[-1]) <= runs.index(choose_chain(runs)[-1]):
        return None
    if read_verdict(chain[-1]).result is not Result.DAMAGED:
        return None

    outcome = _judge_chain(chain, scratch, _summarise_metric(runs, chain), repair=True)
    return outcome if outcome.repaired_model else None


def _judge_best_chain(runs: Sequence[Path], scratch: Path, *, repair: bool) -> _Outcome:
    chain = choose_chain(runs)
    decision = read_decision(chain[-1])
    is_worth_repair = repair and (decision is None or decision.is_better or decision.has_costly_gain)
    outcome = _judge_chain(chain, scratch, _summarise_metric(runs, chain), repair=is_worth_repair)

    # Each stage was compared only with the one before it, so small harms may have added up to a large one.
    for shorter in () if outcome.verdict.is_usable else list_fallbacks(chain):
        earlier = _judge_chain(shorter, scratch, _summarise_metric(runs, shorter), repair=False)
        if earlier.verdict.result in (Result.IMPROVED, Result.SPECIALISED):
            earlier.verdict.warnings.append(
                f"The model is that of {shorter[-1]}, because compared with the first model, the verdict on "
                f"{chain[-1]} is: {outcome.verdict.title}."
            )
            return earlier
    return outcome


def publish_unfinished(home: Path, runs: Sequence[Path]) -> dict[str, Any]:
    """Hand over the best model of a pipeline that was stopped after these runs, and return its summary."""
    chain = choose_chain(runs)
    return _hand_over(home, runs, _Outcome(chain, _combine_verdicts(chain, _summarise_metric(runs, chain))))


def _join_metric(chain: Sequence[Path]) -> user_metric.MetricRecord | None:
    return user_metric.join_records(user_metric.read_record(chain[0]), user_metric.read_record(chain[-1]))


def _summarise_metric(runs: Sequence[Path], chain: Sequence[Path]) -> UserMetric | None:
    """The prompts of the user's metric have also chosen between the runs, which its interval must allow for."""
    num_candidates = sum(read_decision(run) is not None for run in runs)
    return user_metric.summarise_metric(_join_metric(chain), num_tried=max(1, num_candidates))


def _hand_over(folder: Path, runs: Sequence[Path], outcome: _Outcome) -> dict[str, Any]:
    """Make the last run of a chain the content of the pipeline's folder, and return the summary for it."""
    chain = outcome.chain
    verdict = outcome.verdict
    final = chain[-1]
    for run in runs[runs.index(final) + 1 :]:
        if not (passed_over := read_verdict(run)).is_usable:
            verdict.warnings.append(
                f"The model is that of {final}, because the verdict on {run} is: {passed_over.title}."
            )
    if verdict.result is Result.IMPROVED or verdict.next == f"fairlead chat {system.quote(str(final))}":
        verdict.next = f"fairlead chat {system.quote(str(folder))}"
    if verdict.full_check == f"fairlead check {system.quote(str(final))}":
        verdict.full_check = f"fairlead check {system.quote(str(folder))}"

    home = RunDirectory(folder)
    try:
        _copy_run(RunDirectory(final), home, _find_origin(chain))
        if outcome.record is not None:
            home.write_json(damage.FILE_NAME, outcome.record)
        (folder / user_metric.FILE_NAME).unlink(missing_ok=True)
        if (scores := outcome.repaired_scores or _join_metric(chain)) is not None:
            home.write_json(user_metric.FILE_NAME, scores)
        _link_model(outcome.repaired_model or RunDirectory(final).model, final, home, verdict)
    except OSError as error:
        raise RunError(
            f"cannot write the result to {folder}: {error.strerror or error}",
            hint=f"free some disk space or fix the permissions, and run the same command; the model is in {final}",
        ) from error

    summary = RunDirectory(final).read_json("summary.json")
    location = {"stage": folder.name, "model_stage": final.relative_to(folder).as_posix()}
    repair = {"repaired": True} if outcome.repaired_model else {}
    return summary | location | repair | {"verdict": verdict.as_dict()}


def _find_origin(chain: Sequence[Path]) -> str | None:
    return RunDirectory(chain[0]).read_recipe()["model"]["path"]


def _judge_chain(runs: Sequence[Path], scratch: Path, metric: UserMetric | None, *, repair: bool) -> _Outcome:
    """Judge the last run against the first one's start. A repaired model is left in ``scratch``."""
    from fairlead.run.afterwards.chain import judge_against

    own = read_verdict(runs[-1])
    is_settled = len(runs) == 1 and not read_json(runs[0] / damage.FILE_NAME).get("is_cut_short")
    if is_settled and not (repair and own.result is Result.DAMAGED):
        return _Outcome(runs, _combine_verdicts(runs, metric))

    origin = _find_origin(runs)
    shutil.rmtree(scratch, ignore_errors=True)
    scratch.mkdir()
    repaired_model = scratch / "model"
    try:
        if origin is None:
            raise FairleadError("the first stage began with random weights")
        judged = judge_against(runs[-1], origin, scratch, metric, repaired_model=repaired_model if repair else None)
    except Interrupted:
        raise
    except Exception as error:  # For example, the model needs several GPUs. That must not cost the result.
        reason = error.message if isinstance(error, FairleadError) else describe_error(error)
        combined = _combine_verdicts(runs, metric)
        combined.warnings.append(f"The model could not be compared with the first one directly: {reason}")
        return _Outcome(runs, combined)

    verdict = judged.verdict
    record = None if judged.check is None else judged.check.record
    verdict.full_check = own.full_check
    if judged.candidate.is_repaired:
        return _Outcome(runs, verdict, record, repaired_model, judged.metric)

    if len(runs) == 1:
        if metric is None:
            _apply_decision(verdict, runs[0])
    elif verdict.figures is not None and verdict.figures == own.figures:
        verdict.add_cause(f"The figures are those of {runs[-1].name} alone.")
    else:
        verdict.add_cause(f"This is compared with {origin}.")
    if read_decision(runs[-1]) is None:  # Otherwise, the decisions say what each stage has added.
        verdict.add_cause(f"Compared with their own starts, the stages are {_list_results(runs)}.")
    verdict.salvage = own.salvage
    return _Outcome(runs, verdict, record)


def _combine_verdicts(runs: Sequence[Path], metric: UserMetric | None) -> Verdict:
    """Return the verdict on the last run, with what the decision on it and the earlier runs add."""
    verdict = read_verdict(runs[-1])
    _apply_decision(verdict, runs[-1])
    if len(runs) > 1:
        results = {read_verdict(run).result for run in runs}
        verdict.result = next((result for result in CAVEATS if result in results), verdict.result)

    if metric is not None:  # It compares the model with the first start, whatever each stage has added.
        verdict.user_metric = metric
        revise_result(read_run(runs[-1]), verdict)
    elif len(runs) > 1:
        verdict.add_cause(
            f"Each stage was compared with the one before it ({_list_results(runs)}), and the figures are the last "
            "one's."
        )
    return verdict


def _apply_decision(verdict: Verdict, run: Path) -> None:
    """A falling loss is no improvement if the decision on the run has found none in its responses."""
    decision = read_decision(run)
    if decision is not None and not decision.is_better and verdict.result is Result.IMPROVED:
        verdict.result = Result.WORSE if decision.is_worse else Result.UNCHANGED
        verdict.add_cause(decision.reason)


def _list_results(runs: Sequence[Path]) -> str:
    return "; ".join(f"{run.name}: {read_verdict(run).title}" for run in runs)


def _describe_failed_rewards(stage: PipelineStage) -> list[str]:
    omitted = read_omitted(stage.home)
    stages = read_pipeline(stage.home / "pipeline.yaml", folder=stage.home).stages
    conditions = {each.name: each.condition for each in stages if each.name in omitted and each.condition is not None}
    return [
        f"{omitted[name]} The stage {name} was therefore omitted."
        for name, condition in conditions.items()
        if condition.key == IF_REWARD_WORKS and condition.stage not in omitted
    ]


def _copy_run(source: RunDirectory, home: RunDirectory, origin: str | None) -> None:
    """Copy the logs and the settings, so that every command can read ``home`` like the run itself."""
    for pattern in ("[!.]*.json", "*.jsonl", history.FILE_NAME, source.log.name):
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


def _link_model(model: Path, run: Path, home: RunDirectory, verdict: Verdict) -> None:
    """The weights are hard links where the file system has them, so they take no further space."""
    from fairlead.models.saving.card import write_card
    from fairlead.run.ending.save import link_or_copy

    temporary = home.path / ".writing-model"
    shutil.rmtree(temporary, ignore_errors=True)
    shutil.copytree(model, temporary, copy_function=link_or_copy)
    write_card(temporary, run, verdict=verdict)
    shutil.rmtree(home.model, ignore_errors=True)
    move(temporary, home.model)

"""Replaces the verdict on a finished run, wherever it is shown. This module imports no torch."""

from __future__ import annotations

from dataclasses import asdict, replace
from pathlib import Path

from fairlead.models.saving.card import README, write_card
from fairlead.results.diagnostics import damage, user_metric
from fairlead.results.diagnostics.outcome import Result, Verdict, read_verdict
from fairlead.results.diagnostics.runs import Run, as_mapping, read_run
from fairlead.results.diagnostics.verdict import revise_result
from fairlead.results.diagnostics.wording import format_change
from fairlead.results.report import build_report
from fairlead.results.tracking import RunDirectory

REVISED_FILE = "revised.json"
"""The file in the folder of a pipeline's `result` stage that keeps a later verdict when the pipeline is run again."""


def store_verdict(folder: Path, verdict: Verdict) -> None:
    """Decide the result again, and write the verdict to the run and to the pipeline that has handed over its model."""
    run = read_run(folder)
    revise_result(run, verdict)
    _write_verdict(run, verdict)

    if (home := find_home(folder)) is not None:
        _write_verdict(home, _carry_over(run, verdict, home))


def find_home(folder: Path) -> Run | None:
    """Return the pipeline whose result is the model of this run."""
    parent = folder.parent if folder.name else folder.resolve().parent
    if not (parent / "pipeline.yaml").is_file():
        return None
    home = read_run(parent)
    return home if home.trained_in.resolve() == folder.resolve() and not home.is_repaired else None


def has_same_start(run: Run, other: Run) -> bool:
    return as_mapping(run.recipe.get("model")).get("path") == as_mapping(other.recipe.get("model")).get("path")


def keep_findings(earlier: Verdict, verdict: Verdict) -> Verdict:
    """Return a new verdict on the same weights, with the evidence that only the ``earlier`` one has."""
    verdict = replace(
        verdict,
        user_metric=verdict.user_metric or earlier.user_metric,
        judge=verdict.judge or earlier.judge,
        votes=earlier.votes,
        kept=verdict.kept or earlier.kept,
        actions=earlier.actions,
    )
    former = earlier.user_metric
    if former and verdict.user_metric and former.metric != verdict.user_metric.metric:
        verdict.warnings = [*verdict.warnings, f"An earlier metric gave: {format_change(asdict(former))}."]

    # Damage that was found once is in the model, even if other prompts show less of it.
    if earlier.result is Result.DAMAGED and verdict.is_usable:
        return replace(
            verdict, result=earlier.result, cause=earlier.cause, next=earlier.next, responses=earlier.responses
        )
    return verdict


def _carry_over(run: Run, verdict: Verdict, home: Run) -> Verdict:
    """Return the verdict on a pipeline's result after that on its last stage has changed."""
    earlier = read_verdict(home.path)
    if has_same_start(run, home):
        revised = keep_findings(earlier, verdict)
        revised.votes = earlier.votes or verdict.votes
        if verdict.result is Result.IMPROVED and earlier.result in (Result.UNCHANGED, Result.WORSE):
            revised.result = earlier.result  # The pipeline has compared the responses with the good ones.
            revised.cause = earlier.cause
        if user_metric.read_record(run.path) == user_metric.read_record(home.path):
            revised.user_metric = earlier.user_metric  # Its interval allows for the choice between the stages.
        revise_result(home, revised)

        for name in (damage.FILE_NAME, user_metric.FILE_NAME):
            if (run.path / name).is_file():
                RunDirectory(home.path).write_json(name, RunDirectory(run.path).read_json(name))
        return replace(revised, next=earlier.next) if revised.result is earlier.result and not revised.kept else revised

    # The pipeline compares the model with another start, so its figures stay. Damage is in the model itself.
    revised = replace(earlier, kept=verdict.kept, salvage=verdict.salvage)
    if verdict.result is Result.DAMAGED:
        revised = replace(revised, result=verdict.result, cause=verdict.cause, responses=verdict.responses)
    return replace(revised, next=verdict.next) if verdict.result is Result.DAMAGED or verdict.kept else revised


def _write_verdict(run: Run, verdict: Verdict) -> None:
    directory = RunDirectory(run.path)
    revised = {"verdict": verdict.as_dict()}
    directory.write_json("summary.json", directory.read_json("summary.json") | revised)
    if directory.model.is_dir():
        card = directory.model / README
        if card.is_file() and "upgrade" in directory.read_manifest():
            directory.keep_original(card)  # The runs that began with this model may have hashed its card too.
        write_card(directory.model, run.trained_in, verdict=verdict)

    stages = as_mapping(run.summary.get("stages"))
    for name in (name for name, stage in stages.items() if stage["verb"] == "result"):
        RunDirectory(run.path / name).write_json(REVISED_FILE, revised)

    report = run.path / "report.html"
    if report.is_file():
        trained = [name for name, stage in stages.items() if stage["verb"] == "train" and stage["status"] != "omitted"]
        others = [run.path / name for name in trained if run.path / name != run.trained_in]
        build_report([*others, run.path], report, title=run.path.name if stages else None)

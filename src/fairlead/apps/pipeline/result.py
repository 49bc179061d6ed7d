"""The `result` command, which chooses the best model of a pipeline and judges it against the first start."""

from __future__ import annotations

import shutil
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from fairlead.apps.pipeline.decisions import list_chains, read_decision, read_likeness
from fairlead.apps.pipeline.delivery import Outcome, deliver
from fairlead.apps.pipeline.kept_start import keep_start
from fairlead.apps.pipeline.markers import list_subject_runs, read_json, read_omitted
from fairlead.apps.pipeline.spec import IF_REWARD_WORKS, PipelineStage, read_pipeline
from fairlead.errors import FairleadError, Interrupted, ModelError, TrainingError, describe_error
from fairlead.results.diagnostics import damage, user_metric
from fairlead.results.diagnostics.decision import Grounds
from fairlead.results.diagnostics.evidence import Findings
from fairlead.results.diagnostics.outcome import Result, Verdict, read_verdict
from fairlead.results.diagnostics.runs import read_run
from fairlead.results.diagnostics.scored_pairs import join_pairs
from fairlead.results.diagnostics.verdict import judge_likeness
from fairlead.results.tracking import RunDirectory
from fairlead.run.afterwards.revision import add_measurement, point_commands_to
from fairlead.run.ending.evidence_files import (
    FINGERPRINT_KEY,
    EvidenceFiles,
    load_findings,
    lock_evidence,
    publish_verdict,
)
from fairlead.utils import messages

CAVEATS = (Result.DAMAGED, Result.WORSE, Result.OVEROPTIMISED, Result.SPECIALISED, Result.UNCONFIRMED)
"""The results of an earlier run that still hold for a model which continues it, the gravest first."""


def publish_result(stage: PipelineStage, *, repair: bool = False) -> None:
    """Hand over the best sound model of the stage's runs, or else the one that the first began with.

    With ``repair``, a weaker version of a damaged model's update may take its place.
    """
    runs = list_subject_runs(stage)
    scratch = stage.folder / ".comparison"
    try:
        outcome = _choose_model(runs, scratch, repair=repair)
        outcome.findings.sections.warnings += _describe_failed_rewards(stage)
        summary = _hand_over(stage.home, outcome)
    finally:
        shutil.rmtree(scratch, ignore_errors=True)
    RunDirectory(stage.folder).write_json("summary.json", summary)


def _choose_model(runs: Sequence[Path], scratch: Path, *, repair: bool) -> Outcome:
    harmful = _list_harmful(runs)
    repaired: Outcome | None = None
    for number, chain in enumerate(list_chains(runs)):
        run = chain[-1]
        may_repair = repair and repaired is None
        if run in harmful and not (may_repair and harmful[run].result is Result.DAMAGED):
            continue

        # Each stage was compared only with the one before it, so small harms may have added up to a large one.
        outcome = _judge_chain(chain, scratch / str(number), _join_metric(runs, chain), repair=may_repair)
        if not outcome.verdict.is_usable:
            harmful[run] = outcome.verdict
            _record_damage(run, outcome.findings)
        elif outcome.model is not None:
            repaired = outcome  # It has lost some of its gain, so it must beat the next sound model again.
        elif repaired is None or not _scores_higher(repaired, outcome):
            return _warn_of_later_runs(outcome, runs, harmful)
        else:
            break

    if repaired is not None:
        return _warn_of_later_runs(repaired, runs, harmful)
    return keep_start(runs, harmful, scratch) or _combine(runs, runs)


def _scores_higher(first: Outcome, second: Outcome) -> bool:
    """Compare two models on the prompts that both have responded to."""
    ours, theirs = _read_scores(first), _read_scores(second)
    return sum(ours[key] - theirs[key] for key in ours if key in theirs) > 0


def _read_scores(outcome: Outcome) -> dict[tuple[str, str], float]:
    """Return the scores that stages are compared by: those of the user's metric, or else the likeness."""
    likeness = outcome.responses.get("likeness") if outcome.responses else read_likeness(outcome.chain[-1])
    record = outcome.metric or likeness
    pairs = record["pairs"] if record else []
    return {(pair["prompt_hash"], pair["decoding"]): pair["score_after"] for pair in pairs}


def _list_harmful(runs: Sequence[Path]) -> dict[Path, Verdict]:
    return {run: verdict for run in runs if not (verdict := read_verdict(run)).is_usable}


def _warn_of_later_runs(outcome: Outcome, runs: Sequence[Path], harmful: Mapping[Path, Verdict]) -> Outcome:
    final = outcome.chain[-1]
    outcome.findings.sections.warnings += [
        f"The model is that of {final}, because the verdict on {run} is: {harmful[run].title}."
        for run in runs[runs.index(final) + 1 :]
        if run in harmful
    ]
    return outcome


def _record_damage(run: Path, findings: Findings) -> None:
    """The weights stay in their stage's folder, where a user must be warned of them too."""
    stage = read_run(run)
    own = load_findings(stage)
    if findings.damage is not None and not own.grounds.is_damaged:
        own.take_damage(findings)
        add_measurement(run, stage.summary[FINGERPRINT_KEY], own, responses=None, metric=None)


def publish_unfinished(home: Path, runs: Sequence[Path]) -> None:
    """Hand over the best sound model of a pipeline that was stopped after these runs, if there is one."""
    outcomes = (_combine(runs, chain) for chain in list_chains(runs))
    if sound := next((each for each in outcomes if each.verdict.is_usable), None):
        _hand_over(home, _warn_of_later_runs(sound, runs, _list_harmful(runs)))


def _combine(runs: Sequence[Path], chain: Sequence[Path]) -> Outcome:
    metric = _join_metric(runs, chain)
    return Outcome(chain, _combine_findings(chain, metric), metric)


def update_verdict(home: Path, source: Any) -> None:
    """Follow an edit of the delivered model or of the metric ``source``, which by default is the last one measured."""
    files = EvidenceFiles(home)
    if files.fingerprint != read_json(home / "summary.json").get(FINGERPRINT_KEY):
        with lock_evidence(home):
            publish_verdict(home)

    record = files.read_metric()
    source = source or (record and record["source"])
    if source is None:
        return

    from fairlead.run.afterwards.full_check import update_metric

    try:
        update_metric(home, source)
    except (ModelError, TrainingError) as error:  # That must not cost the result.
        messages.warn(f"warning: train.metric could not be measured on the model of {home}: {error.message}")


def _join_metric(runs: Sequence[Path], chain: Sequence[Path]) -> user_metric.MetricRecord | None:
    """Return the scores of the chain's start and of its last model, if the same test has given them."""
    record = user_metric.read_record(chain[-1])
    if len(chain) > 1:
        record = user_metric.join_records(user_metric.read_record(chain[0]), record)
    if record is not None:  # Its prompts have also chosen between the runs, which its interval must allow for.
        record["num_tried"] = max(record["num_tried"], sum(read_decision(run) is not None for run in runs))
    return record


def _hand_over(home: Path, outcome: Outcome) -> dict[str, Any]:
    point_commands_to(outcome.findings, outcome.chain[-1], home)
    return deliver(home, outcome)


def _judge_chain(
    runs: Sequence[Path], scratch: Path, metric: user_metric.MetricRecord | None, *, repair: bool
) -> Outcome:
    """Judge the last run against the first one's start. A repaired model is left in ``scratch``."""
    from fairlead.run.afterwards.chain import judge_against

    own = load_findings(read_run(runs[-1]))
    is_settled = len(runs) == 1 and not read_json(runs[0] / damage.FILE_NAME).get("is_cut_short")
    needs_repair = repair and read_verdict(runs[-1]).result is Result.DAMAGED
    if is_settled and not needs_repair:
        return Outcome(runs, _combine_findings(runs, metric), metric)

    origin = RunDirectory(runs[0]).read_recipe()["model"]["path"]
    shutil.rmtree(scratch, ignore_errors=True)
    scratch.mkdir(parents=True)
    repaired_model = scratch / "model"
    try:
        if origin is None:
            raise FairleadError("the first stage began with random weights")
        judged = judge_against(
            runs[-1], origin, scratch, first_run=runs[0], repaired_model=repaired_model if repair else None
        )
    except Interrupted:
        raise
    except Exception as error:  # For example, the model needs several GPUs. That must not cost the result.
        reason = error.message if isinstance(error, FairleadError) else describe_error(error)
        combined = _combine_findings(runs, metric)
        combined.sections.warnings.append(f"The model could not be compared with the first one directly: {reason}")
        return Outcome(runs, combined, metric)

    findings = judged.findings
    figures = findings.sections.figures
    findings.sections.full_check = own.sections.full_check
    if judged.candidate.scale < 1:
        return Outcome(runs, findings, judged.metric, judged.responses, model=repaired_model)

    if len(runs) > 1 and "likeness" not in (judged.responses or ()):
        if figures is not None and figures == own.sections.figures:
            findings.notes.append(f"The figures are those of {runs[-1].name} alone.")
        else:
            findings.notes.append(f"This is compared with {origin}.")
        findings.notes.append(f"Compared with their own starts, the stages are {_list_results(runs)}.")
    return Outcome(runs, findings, metric, judged.responses)


def _combine_findings(runs: Sequence[Path], metric: user_metric.MetricRecord | None) -> Findings:
    """Return the findings on the last run, with what the earlier runs add. This loads no model."""
    last = read_run(runs[-1])
    findings = load_findings(last)
    if len(runs) == 1:
        return findings

    sections = findings.sections
    start, end = read_likeness(runs[0]), read_likeness(runs[-1])
    pairs = join_pairs(start["pairs"], end["pairs"]) if start and end else []
    if end and pairs:
        sections.figures = None  # They are relative to the last run's own start.
        objective = judge_likeness(last, sections, {**end, "pairs": pairs}, last.summary["steps"])
        findings.grounds = replace(findings.grounds, objective=objective)
    elif metric is None:
        findings.notes.append(
            f"Each stage was compared with the one before it ({_list_results(runs)}), and the figures are the last "
            "one's."
        )

    results = {read_verdict(run).result for run in runs}
    if caveat := next((result for result in CAVEATS if result in results), None):
        findings.grounds = Grounds.recover(replace(sections, result=caveat))
    return findings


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

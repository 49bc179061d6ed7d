"""Decides whether a finished run improved its model: the held-out objective must rise, with undamaged responses."""

from __future__ import annotations

from dataclasses import asdict
from pathlib import Path
from typing import cast

from fairlead.diagnostics import defects
from fairlead.diagnostics.causes import (
    DAMAGED,
    IMPROVED,
    OVEROPTIMISED,
    TOO_LITTLE,
    UNCHANGED,
    UNCONFIRMED,
    WORSE,
    diagnose,
    explain_damage,
    explain_overoptimisation,
    explain_scaling_back,
    suggest_evaluation,
)
from fairlead.diagnostics.damage import list_warnings
from fairlead.diagnostics.defects import CheckRecord, assess_responses, select_examples, summarize_findings
from fairlead.diagnostics.doubts import Doubt, compare_with_length
from fairlead.diagnostics.heldout import PairedChange, compare_column, compare_rows
from fairlead.diagnostics.overoptimisation import Assessment, assess_run
from fairlead.diagnostics.remedies import suggest_retry
from fairlead.diagnostics.runs import Row, Run, as_list, as_mapping, read_run
from fairlead.diagnostics.statistics import ALPHA, MIN_PROMPTS, find_direction
from fairlead.tracking import RunDirectory

CONCLUSIVE_PROMPTS = 20
"""With fewer held-out prompts, an interval that includes zero says more about the data than about the model."""
MIN_PER_LABEL = 4


def build_verdict(folder: Path, best_step: int | None = None) -> Row:
    """Return the verdict for summary.json. ``best_step`` is the step of the saved model, if that is not the last."""
    run = read_run(folder)
    verdict, assessment = judge_model(run, best_step), assess_run(run)
    kept = as_mapping(read_run(RunDirectory(folder).best).summary.get("verdict"))
    if kept:
        verdict["kept"] = {"step": kept.get("step"), "scale": kept.get("scale", 1.0), "result": kept["result"]}
    is_scaled_back = "scale" in kept
    if assessment is not None and assessment.is_overoptimised and not is_scaled_back:
        return _add_overoptimisation(run, verdict, assessment, best_step, kept.get("result"))
    if verdict["result"] == DAMAGED or is_scaled_back:
        sentence, command = explain_scaling_back(run, kept)
        return verdict | {"cause": f"{verdict['cause']} {sentence}".rstrip(), "next": command or verdict["next"]}
    return verdict


def _add_overoptimisation(
    run: Run, verdict: Row, assessment: Assessment, saved_step: int | None, kept: str | None
) -> Row:
    step = assessment.best_step
    model = "model" if saved_step == step else "best" if kept else None
    result = (kept or judge_model(run, step)["result"]) if step else None
    cause, command = explain_overoptimisation(run, assessment, model, result)
    return verdict | {
        "result": f"{OVEROPTIMISED} after step {step}",
        "overoptimised": {"step": step, "metric": assessment.metric, "folder": model, "result": result},
        "cause": f"{verdict['cause']} {cause}" if verdict["result"] == DAMAGED else cause,
        "warnings": verdict["warnings"] if saved_step == step else [],
        "next": command,
    }


def judge_model(run: Run, step: int | None = None) -> Row:
    """Judge the model of one step, by default the last: its objective, its responses and the reward behind them."""
    verdict = _judge_objective(run, step)
    doubts = [Doubt(**doubt) for doubt in as_list(run.manifest.get("doubts"))]
    if (record := _read_check(run, step)) is not None:
        verdict = _add_responses(run, verdict, record)
    elif "step" in verdict:
        verdict["warnings"] += list_warnings(run, verdict["step"])
    # Loops that hide damage leave the reward as the only evidence, so any doubt about the reward is decisive.
    is_looping = any(map(defects.is_still_looping, as_list(as_mapping(verdict.get("responses")).get("findings"))))
    decisive = [doubt.text for doubt in doubts if doubt.is_decisive or is_looping]
    if decisive and verdict["result"] == IMPROVED:
        command = suggest_retry(run, {f"{run.algorithm}.reward": "ANOTHER_REWARD"})
        verdict |= {"result": UNCONFIRMED, "next": command}
    verdict["warnings"] += [doubt.text for doubt in doubts if doubt.text not in decisive]
    return verdict | {"cause": " ".join(filter(None, [verdict["cause"], *decisive])) or None}


def _read_check(run: Run, step: int | None) -> CheckRecord | None:
    if not (run.path / defects.FILE_NAME).is_file():
        return None
    record = cast(CheckRecord, RunDirectory(run.path).read_json(defects.FILE_NAME))
    return record if step in (None, record["step"]) else None


def _add_responses(run: Run, verdict: Row, record: CheckRecord) -> Row:
    assessment = assess_responses(record)
    responses = {
        "prompts": max(len(each) for name, each in record["model"].items() if name != defects.QUESTIONS),
        "findings": summarize_findings(assessment),
        "examples": select_examples(record, assessment.damage or assessment.suspicions),
    }
    warnings = [*verdict["warnings"], *(f"{finding.describe()}." for finding in assessment.warnings)]
    warnings += [
        f"{finding.describe()}. There are too few prompts to tell whether this is damage, so read the responses."
        for finding in assessment.suspicions
    ]
    verdict = verdict | {"responses": responses, "warnings": warnings}
    if not assessment.damage:
        # SFT has no reward to exploit, so its suspicions remain warnings.
        is_doubtful = run.algorithm != "sft" and any(each.has_probably_risen for each in assessment.suspicions)
        if is_doubtful and verdict["result"] == IMPROVED:
            return verdict | {"result": UNCONFIRMED, "next": suggest_evaluation(run)}
        return verdict
    cause, command = explain_damage(run, assessment.damage)
    if verdict["result"] != IMPROVED and verdict["cause"]:
        cause, command = f"{cause} {verdict['cause']}", verdict["next"]
    return verdict | {"result": WORSE if verdict["result"] == WORSE else DAMAGED, "cause": cause, "next": command}


def _judge_objective(run: Run, best_step: int | None) -> Row:
    rows = {row["step"]: row for row in RunDirectory(run.path).read_jsonl("heldout.jsonl")}
    step = max(rows, default=0) if best_step is None else best_step
    first, last = rows.get(0), rows.get(step)
    is_evaluated = any(name.startswith("eval/") for row in run.metrics for name in row)
    if is_evaluated and (obstacle := _find_obstacle(first, last)):
        return {"result": TOO_LITTLE, "cause": obstacle, "warnings": [], "next": suggest_evaluation(run)}
    comparison, figures, warnings = None, Row(), list[str]()
    if first and last:
        # The best of several checkpoints was selected on the same data, which Bonferroni's correction accounts for.
        comparison = compare_rows(first, last, alpha=ALPHA / (1 if best_step is None else max(1, len(rows) - 1)))
        others = [
            compare_column(first, last, name, name)
            for name in ("kl", "length", "finished")
            if name in first and name in last
        ]
        figures = {**_serialise(comparison), "step": step, "other_metrics": [_serialise(other) for other in others]}
        if baseline := compare_with_length(first, last):
            figures["length_baseline"] = asdict(baseline)
            warnings += [f"{baseline.describe()}."] if baseline.explains_model else []
    result = decide(comparison)
    cause, command = diagnose(run, result, comparison)
    return {"result": result, **figures, "cause": cause, "warnings": warnings, "next": command}


def decide(comparison: PairedChange | None) -> str:
    """Return the verdict that a comparison supports."""
    if comparison is None or (comparison.change.n or 0) < MIN_PROMPTS:
        return TOO_LITTLE
    if comparison.is_negligible:
        return UNCHANGED
    direction = find_direction(comparison.change) * (1 if comparison.higher_is_better else -1)
    if direction > 0 and not comparison.is_at_chance:
        return IMPROVED
    if direction < 0:
        return WORSE
    return UNCHANGED if (comparison.change.n or 0) >= CONCLUSIVE_PROMPTS else TOO_LITTLE


def _find_obstacle(first: Row | None, last: Row | None) -> str | None:
    """Return the reason why two evaluations cannot be compared, if there is one."""
    if last is None:
        return "The evaluation did not record a value for each held-out example."
    if first is None:
        return "The run was started by an earlier version, which did not record each held-out example before training."
    if any(first.get(name) != last.get(name) for name in ("kind", "prompts", "setup")):
        return "The held-out data, the reward or the sampling settings changed after the first evaluation."
    if not last["values"]:
        return "The held-out data contain no responses that can be compared."
    if None in first["values"] or None in last["values"]:
        return "Some held-out values are not finite."
    if "labels" in last:
        good, bad = last["labels"].count(True), last["labels"].count(False)
        if min(good, bad) < MIN_PER_LABEL:
            return f"The held-out data have {good} good and {bad} bad responses; {MIN_PER_LABEL} of each are needed."
    return None


def _serialise(comparison: PairedChange) -> Row:
    return {name: value for name, value in asdict(comparison).items() if not name.startswith(("is_", "higher_"))}

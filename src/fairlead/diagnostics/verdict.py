"""Decides whether a finished run improved its model on held-out data."""

from __future__ import annotations

from dataclasses import asdict
from pathlib import Path

from fairlead.diagnostics.causes import (
    IMPROVED,
    OVEROPTIMISED,
    TOO_LITTLE,
    UNCHANGED,
    WORSE,
    diagnose,
    explain_overoptimisation,
    suggest_evaluation,
)
from fairlead.diagnostics.damage import list_warnings
from fairlead.diagnostics.heldout import PairedChange, compare_column, compare_rows
from fairlead.diagnostics.overoptimisation import assess_run
from fairlead.diagnostics.runs import Row, Run, read_run
from fairlead.diagnostics.statistics import ALPHA, MIN_PROMPTS, find_direction
from fairlead.tracking import RunDirectory

CONCLUSIVE_PROMPTS = 20
"""With fewer held-out prompts, an interval that includes zero says more about the data than about the model."""
MIN_PER_LABEL = 4


def build_verdict(folder: Path, best_step: int | None = None) -> Row:
    """Return the verdict for summary.json. ``best_step`` is the step of the saved model, if that is not the last."""
    run = read_run(folder)
    verdict, assessment = _judge_saved_model(run, best_step), assess_run(run)
    if assessment is None or not assessment.is_overoptimised:
        return verdict
    step = assessment.best_step
    model = "model" if best_step == step else "best" if RunDirectory(folder).best.is_dir() else None
    kept_result = _judge_saved_model(run, step)["result"] if step else None
    cause, command = explain_overoptimisation(run, assessment, model, kept_result)
    return verdict | {
        "result": f"{OVEROPTIMISED} after step {step}",
        "overoptimised": {"step": step, "metric": assessment.metric, "folder": model, "result": kept_result},
        "cause": cause,
        "warnings": verdict["warnings"] if best_step == step else [],
        "next": command,
    }


def _judge_saved_model(run: Run, best_step: int | None) -> Row:
    rows = {row["step"]: row for row in RunDirectory(run.path).read_jsonl("heldout.jsonl")}
    step = max(rows, default=0) if best_step is None else best_step
    first, last = rows.get(0), rows.get(step)
    is_evaluated = any(name.startswith("eval/") for row in run.metrics for name in row)
    if is_evaluated and (obstacle := _find_obstacle(first, last)):
        return {"result": TOO_LITTLE, "cause": obstacle, "warnings": [], "next": suggest_evaluation(run)}
    comparison, figures = None, Row()
    if first and last:
        # The best of several checkpoints was selected on the same data, which Bonferroni's correction accounts for.
        comparison = compare_rows(first, last, alpha=ALPHA / (1 if best_step is None else max(1, len(rows) - 1)))
        others = [
            compare_column(first, last, name, name)
            for name in ("kl", "length", "finished")
            if name in first and name in last
        ]
        figures = {**_serialise(comparison), "step": step, "other_metrics": [_serialise(other) for other in others]}
    result = decide(comparison)
    cause, command = diagnose(run, result, comparison)
    return {"result": result, **figures, "cause": cause, "warnings": list_warnings(run, step), "next": command}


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

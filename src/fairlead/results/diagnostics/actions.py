"""Reads what a run's interventions did, and finds out whether their terms cost it reward."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from statistics import fmean

from fairlead.config.interventions import NAMES
from fairlead.errors import RunError
from fairlead.results.diagnostics.callers import Caller
from fairlead.results.diagnostics.heldout import compare_rows, find_obstacle
from fairlead.results.diagnostics.remedies import RunSettings
from fairlead.results.diagnostics.runs import Row, Run
from fairlead.results.diagnostics.statistics import ALPHA, find_direction
from fairlead.results.tracking import RunDirectory

PENALTIES = [name for name in NAMES if name.endswith("_penalty")]
"""The bound is not among them, because it keeps the order of the scores."""


def describe_action(row: Row) -> str:
    """Return a row of interventions.jsonl as a sentence."""
    return f"After step {row.get('step')}, {row.get('intervention')} {row.get('action')}: {row.get('reason')}."


def list_announced_actions(folder: Path) -> list[str] | None:
    """Return the actions that do not recur in every round, or None if there are none."""
    directory = RunDirectory(folder)
    with suppress(RunError):
        rows = directory.read_jsonl(directory.interventions.name)
        return [describe_action(row) for row in rows if row.get("is_announced")] or None
    return None


def explain_falling_reward(run: Run) -> list[str]:
    """Return a warning if the reward's own held-out score ended below its peak, in a run with terms of Fairlead's."""
    penalties = {name: points for name in PENALTIES if (points := run.points(f"interventions/{name}"))}
    loss_terms = [name for name in NAMES if run.points(f"loss/{name}")]
    fall = _find_fall(run) if penalties or loss_terms else None
    if fall is None:
        return []

    peak, last = fall
    figures = (
        f"The reward's own held-out score fell from {fmean(peak['values']):.3g} at step {peak['step']} to "
        f"{fmean(last['values']):.3g} at step {last['step']}."
    )
    later = {name: [value for step, value in points if step > peak["step"]] for name, points in penalties.items()}
    relief = {name: _measure_rise(values) for name, values in later.items()}
    if avoided := [name for name in relief if relief[name] > 0]:
        suspects = avoided + loss_terms
        cause = (
            f"Meanwhile, a response lost {sum(relief[name] for name in avoided):.2g} less to {' and '.join(avoided)}, "
            "so the policy probably gave up reward to avoid that."
        )
    elif suspects := [name for name, values in later.items() if any(values)] + loss_terms:
        cause = f"The objective also had {' and '.join(suspects)}, which may be the cause."
    else:
        return []
    remedy = Caller.of(run).format_change(RunSettings.of(run).remove_interventions(suspects))
    return [f"{figures} {cause} To train without these terms, set {remedy}."]


def _find_fall(run: Run) -> tuple[Row, Row] | None:
    """Return the best evaluation and the last one, if the last is measurably lower."""
    rows: list[Row] = []
    with suppress(RunError):
        rows = RunDirectory(run.path).read_jsonl("heldout.jsonl")
    if not rows or rows[-1].get("kind") != "score":
        return None

    last = rows[-1]
    earlier = [row for row in rows[:-1] if find_obstacle(row, last) is None]
    if not earlier:
        return None
    peak = max(earlier, key=lambda row: fmean(row["values"]))
    change = compare_rows(peak, last, alpha=ALPHA / len(earlier)).change  # The peak is the luckiest of them.
    return (peak, last) if find_direction(change) < 0 else None


def _measure_rise(values: list[float]) -> float:
    """Return the mean of the later half minus that of the earlier half."""
    half = len(values) // 2
    return fmean(values[half:]) - fmean(values[:half]) if half else 0.0

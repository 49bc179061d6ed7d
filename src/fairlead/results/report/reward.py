"""Builds the report's section on a reward model: probes, calibration, score distributions and accuracy by group."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from markupsafe import Markup

from fairlead.results.diagnostics.numbers import choose_decimals, interval, number
from fairlead.results.diagnostics.runs import Row, Run, as_list, as_mapping, finite, parse_estimates
from fairlead.results.diagnostics.statistics import Estimate
from fairlead.results.report import charts

_TABLES = {
    "by_source": "Source",
    "by_margin": "Margin in the data",
    "by_length_difference": "Length of chosen minus rejected, in characters",
}
_SIDES = ("chosen", "rejected")
PROBE_PREFIX = "reward/probe/"
"""The prefix of the metrics that are results of probes."""


def reward_view(run: Run) -> Row | None:
    """Return the template data for a reward model, or None if the run has no such evaluation."""
    quality = run.reward_quality
    probes = _parse_probes(run)
    if not quality and not probes:
        return None

    tables: list[Row] = []
    for key, title in _TABLES.items():
        rows = _parse_groups(quality.get(key))
        if rows:
            tables.append({"title": title, "rows": rows})

    calibration = as_mapping(quality.get("calibration"))
    return {
        "run": run.name,
        "sentence": _summarise(run, calibration),
        "reliability": _plot_calibration(calibration, f"reliability-{run.name}"),
        "histogram": _plot_scores(as_mapping(quality.get("scores")), f"scores-{run.name}"),
        "metrics": {name: estimate for name, estimate in run.estimates.items() if _is_quality_metric(name)},
        "tables": tables,
        "probes": probes,
    }


def _is_quality_metric(name: str) -> bool:
    if name.startswith(PROBE_PREFIX):
        return False
    return "accuracy" in name or name.startswith("reward/")


def _parse_probes(run: Run) -> list[Row]:
    stored = as_mapping(run.evaluation.get("metrics"))
    probes: list[Row] = []
    for name, estimate in run.estimates.items():
        if name.startswith(PROBE_PREFIX):
            texts = {key: str(stored[name].get(key) or "") for key in ("edit", "outcome", "finding", "advice")}
            probes.append({**texts, "name": name.removeprefix(PROBE_PREFIX), "effect": estimate})
    return probes


def _summarise(run: Run, calibration: Mapping[str, Any]) -> str:
    """Describe the calibration and the length bias in one sentence."""
    parts: list[str] = []
    ece = run.estimates.get("reward/ece")
    if ece:
        text = f"expected calibration error {_format_estimate(ece)} over {number(calibration.get('bins'))} bins"
        chance = finite(calibration.get("ece_if_calibrated"))
        if chance is not None:
            text += f", while a perfectly calibrated model would get {number(chance, 3)} by chance"
        parts.append(text)

    accuracies: list[str] = []
    for side in _SIDES:
        accuracy = run.estimates.get(f"reward/accuracy_longer_{side}")
        if accuracy:
            accuracies.append(f"{_format_estimate(accuracy)} when the {side} response is longer")
    if accuracies:
        parts.append(f"accuracy {' and '.join(accuracies)}")
    return "; ".join(parts)


def _plot_calibration(calibration: Mapping[str, Any], key: str) -> Markup | None:
    """Draw the reliability diagram, or return None if the calibration curve has no valid point."""
    points: list[tuple[float, Estimate]] = []
    for row in _as_rows(calibration.get("curve")):
        confidence = finite(row.get("confidence"))
        if confidence is None:
            continue
        accuracy = _parse_accuracy(row)
        if accuracy is not None:
            points.append((confidence, accuracy))

    if not points:
        return None
    return charts.plot_reliability(points, label="confidence (sigmoid of the score difference)", key=key)


def _plot_scores(scores: Mapping[str, Any], key: str) -> Markup | None:
    """Draw the histograms of the chosen and rejected scores, or return None if the stored bins are invalid."""
    edges = _as_numbers(scores.get("edges"))
    sides = [(side, _as_numbers(scores.get(side))) for side in _SIDES]
    num_bins = len(edges) - 1
    if num_bins < 1 or edges != sorted(edges) or any(len(counts) != num_bins for _, counts in sides):
        return None
    return charts.histogram(edges, sides, label="score", key=key)


def _parse_groups(rows: object) -> list[tuple[str, Estimate]]:
    """Return (label, accuracy) for each group of pairs."""
    groups: list[tuple[str, Estimate]] = []
    for row in _as_rows(rows):
        accuracy = _parse_accuracy(row)
        if accuracy:
            groups.append((_label_group(row), accuracy))
    return groups


def _label_group(row: Row) -> str:
    """Return the name of a group's source, or else the range of values that it covers."""
    if "source" in row:
        return str(row["source"] or "not named")
    start = number(row.get("from"))
    end = number(row.get("to"))
    return start if start == end else f"{start} to {end}"


def _parse_accuracy(row: Row) -> Estimate | None:
    return parse_estimates({"accuracy": row.get("accuracy")}).get("accuracy")


def _as_rows(value: object) -> list[Row]:
    return [row for row in as_list(value) if isinstance(row, dict)]


def _as_numbers(value: object) -> list[float]:
    """Return the items of a list as floats, or an empty list if any of them is not a finite number."""
    items = [finite(item) for item in as_list(value)]
    if None in items:
        return []
    return [item for item in items if item is not None]


def _format_estimate(estimate: Estimate) -> str:
    places = choose_decimals([estimate.mean])
    return f"{number(estimate.mean, places)} {interval(estimate, places)}".rstrip()

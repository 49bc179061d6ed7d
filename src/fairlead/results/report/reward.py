"""Builds the report's section on a reward model: probes, calibration, score distributions and accuracy by group."""

from __future__ import annotations

from typing import Any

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
    calibration = as_mapping(quality.get("calibration"))
    points = [
        (x, e)
        for row in _as_rows(calibration.get("curve"))
        if (x := finite(row.get("confidence"))) is not None and (e := _parse_accuracy(row)) is not None
    ]
    tables = [
        {"title": title, "rows": rows} for key, title in _TABLES.items() if (rows := _parse_groups(quality.get(key)))
    ]
    return {
        "run": run.name,
        "sentence": _summarise(run, calibration),
        "reliability": charts.plot_reliability(
            points, label="confidence (sigmoid of the score difference)", key=f"reliability-{run.name}"
        )
        if points
        else None,
        "histogram": _plot_scores(as_mapping(quality.get("scores")), f"scores-{run.name}"),
        "metrics": {
            name: e
            for name, e in run.estimates.items()
            if ("accuracy" in name or name.startswith("reward/")) and not name.startswith(PROBE_PREFIX)
        },
        "tables": tables,
        "probes": probes,
    }


def _parse_probes(run: Run) -> list[Row]:
    stored = as_mapping(run.evaluation.get("metrics"))
    return [
        {key: str(stored[name].get(key) or "") for key in ("edit", "outcome", "finding", "advice")}
        | {"name": name.removeprefix(PROBE_PREFIX), "effect": estimate}
        for name, estimate in run.estimates.items()
        if name.startswith(PROBE_PREFIX)
    ]


def _summarise(run: Run, calibration: Any) -> str:
    """Describe the calibration and the length bias in one sentence."""
    parts: list[str] = []
    if ece := run.estimates.get("reward/ece"):
        text = f"expected calibration error {_format_estimate(ece)} over {number(calibration.get('bins'))} bins"
        if (chance := finite(calibration.get("ece_if_calibrated"))) is not None:
            text += f", while a perfectly calibrated model would get {number(chance, 3)} by chance"
        parts.append(text)
    sides = [run.estimates.get(f"reward/accuracy_longer_{side}") for side in _SIDES]
    accuracies = [
        f"{_format_estimate(e)} when the {side} response is longer" for side, e in zip(_SIDES, sides, strict=True) if e
    ]
    if accuracies:
        parts.append(f"accuracy {' and '.join(accuracies)}")
    return "; ".join(parts)


def _plot_scores(scores: Any, key: str) -> Any:
    edges, *sides = (_as_numbers(scores.get(name)) for name in ("edges", *_SIDES))
    if len(edges) < 2 or edges != sorted(edges) or any(len(side) != len(edges) - 1 for side in sides):
        return None
    return charts.histogram(edges, list(zip(_SIDES, sides, strict=True)), label="score", key=key)


def _parse_groups(rows: object) -> list[tuple[str, Estimate]]:
    """Return (label, accuracy) for each group of pairs."""
    groups: list[tuple[str, Estimate]] = []
    for row in _as_rows(rows):
        if e := _parse_accuracy(row):
            ends = [number(row.get(name)) for name in ("from", "to")]
            extent = " to ".join(dict.fromkeys(ends))
            groups.append((str(row.get("source") or "not named") if "source" in row else extent, e))
    return groups


def _parse_accuracy(row: Row) -> Estimate | None:
    return parse_estimates({"accuracy": row.get("accuracy")}).get("accuracy")


def _as_rows(value: object) -> list[Row]:
    return [row for row in as_list(value) if isinstance(row, dict)]


def _as_numbers(value: object) -> list[float]:
    items = [finite(item) for item in as_list(value)]
    return [item for item in items if item is not None] if None not in items else []


def _format_estimate(e: Estimate) -> str:
    places = choose_decimals([e.mean])
    return f"{number(e.mean, places)} {interval(e, places)}".rstrip()

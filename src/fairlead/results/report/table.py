"""Builds the report's comparison tables, with one row per metric and one column per model."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from typing import Any

from fairlead.results.diagnostics.meanings import get_meaning
from fairlead.results.diagnostics.numbers import choose_decimals
from fairlead.results.diagnostics.ranking import get_direction, list_score_metrics
from fairlead.results.diagnostics.runs import Row, Run
from fairlead.results.diagnostics.statistics import Estimate

_TRAILING_METRICS = (
    "win_rate",
    "lc_win_rate",
    "accuracy",
    "length_accuracy",
    "perplexity",
    "kl",
    "length",
    "finished",
    "distinct_1",
    "distinct_2",
)
_REWARD_PREFIX = "reward/"
"""Metrics with this prefix are shown in the section on reward models instead."""
_MAX_COLUMNS = 6
"""The maximum number of model columns per table."""


def build_comparison_tables(runs: list[Run], doubts: Collection[str] = ()) -> list[Row]:
    """Return the comparison tables. Policies and reward models get separate tables, since they share no metrics."""
    reward_models = [run for run in runs if "accuracy" in run.estimates]
    # A reward model that was only probed has nothing to show in these tables.
    policies = [
        run
        for run in runs
        if run not in reward_models and not any(name.startswith(_REWARD_PREFIX) for name in run.estimates)
    ]
    return [table for group in (policies, reward_models) for table in _build_tables(group, doubts)]


def _build_tables(runs: list[Run], doubts: Collection[str]) -> Iterator[Row]:
    columns = [column for run in runs for column in _list_columns(run)]
    names = dict.fromkeys(
        name for _, _, estimates in columns for name in estimates if not name.startswith(_REWARD_PREFIX)
    )
    scores = dict.fromkeys(name for run in runs for name in list_score_metrics(run))
    others = [name for name in names if name not in (*scores, *_TRAILING_METRICS)]
    rows = [_build_row(name, runs, columns, doubts) for name in (*scores, *others, *_TRAILING_METRICS) if name in names]
    for start in range(0, len(columns), _MAX_COLUMNS):
        part = slice(start, start + _MAX_COLUMNS)
        heads = [{"run": run, "best_of": best_of} for run, best_of, _ in columns[part]]
        sliced = [{**row, "cells": row["cells"][part]} for row in rows]
        yield {"heads": heads, "rows": [row for row in sliced if any(cell["estimate"] for cell in row["cells"])]}


def _list_columns(run: Run) -> list[tuple[Run, str, dict[str, Estimate]]]:
    return [
        (run, "", run.estimates),
        *((run, name.replace("_", " "), estimates) for name, estimates in run.best.items()),
    ]


def _build_row(name: str, runs: list[Run], columns: list[Any], doubts: Collection[str]) -> Row:
    """Build one metric's row. A cell is the best only if the metric has a direction and the run is not in
    ``doubts``.
    """
    means = [estimates[name].mean for _, _, estimates in columns if name in estimates]
    trusted = [estimates[name].mean for run, _, estimates in columns if name in estimates and run.name not in doubts]
    sign = next((sign for run in runs if (sign := get_direction(run, name))), 0)
    best = max(trusted, key=lambda mean: sign * mean) if sign and trusted and len(means) > 1 else None
    meaning = get_meaning(name)
    default_text = "mean of this reward" if sign else ""
    cells: list[dict[str, Any]] = []
    for run, _, estimates in columns:
        estimate = estimates.get(name)
        is_best = estimate is not None and estimate.mean == best and run.name not in doubts
        cells.append({"estimate": estimate, "is_best": is_best})
    return {
        "name": name,
        "meaning": meaning.text if meaning else default_text,
        "places": choose_decimals(means),
        "cells": cells,
    }

"""Builds the report's comparison tables, with one row per metric and one column per model."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from typing import NamedTuple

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


class _Column(NamedTuple):
    run: Run
    best_of: str
    """The label of a best-of-n result, or "" for the run's own metrics."""
    estimates: dict[str, Estimate]


def build_comparison_tables(runs: list[Run], doubts: Collection[str] = ()) -> list[Row]:
    """Return the comparison tables. Policies and reward models get separate tables, since they share no metrics."""
    reward_models = [run for run in runs if "accuracy" in run.estimates]
    # A reward model that was only probed has nothing to show in these tables.
    policies = [
        run
        for run in runs
        if run not in reward_models and not any(name.startswith(_REWARD_PREFIX) for name in run.estimates)
    ]
    return [*_build_tables(policies, doubts), *_build_tables(reward_models, doubts)]


def _build_tables(runs: list[Run], doubts: Collection[str]) -> Iterator[Row]:
    """Yield tables of at most _MAX_COLUMNS columns. Each leaves out the metrics that none of its columns has."""
    columns = _list_columns(runs)
    rows = [_build_row(name, runs, columns, doubts) for name in _list_metrics(runs, columns)]

    for start in range(0, len(columns), _MAX_COLUMNS):
        end = start + _MAX_COLUMNS
        heads = [{"run": column.run, "best_of": column.best_of} for column in columns[start:end]]
        table_rows: list[Row] = []
        for row in rows:
            cells = row["cells"][start:end]
            if any(cell["estimate"] for cell in cells):
                table_rows.append({**row, "cells": cells})
        yield {"heads": heads, "rows": table_rows}


def _list_columns(runs: list[Run]) -> list[_Column]:
    columns: list[_Column] = []
    for run in runs:
        columns.append(_Column(run, "", run.estimates))
        for name, estimates in run.best.items():
            columns.append(_Column(run, name.replace("_", " "), estimates))
    return columns


def _list_metrics(runs: list[Run], columns: list[_Column]) -> list[str]:
    """Return the metrics in the order of the rows, with the scores first and _TRAILING_METRICS last."""
    measured = dict.fromkeys(name for column in columns for name in column.estimates)
    scores = dict.fromkeys(name for run in runs for name in list_score_metrics(run))
    others = [name for name in measured if name not in scores and name not in _TRAILING_METRICS]
    ordered = [*scores, *others, *_TRAILING_METRICS]
    return [name for name in ordered if name in measured and not name.startswith(_REWARD_PREFIX)]


def _build_row(name: str, runs: list[Run], columns: list[_Column], doubts: Collection[str]) -> Row:
    """Build one metric's row.

    A cell can be the best only if the metric has a direction and the run is not in ``doubts``.
    """
    measured = [column for column in columns if name in column.estimates]
    means = [column.estimates[name].mean for column in measured]
    trusted_means = [column.estimates[name].mean for column in measured if column.run.name not in doubts]

    direction = _find_direction(runs, name)
    best_mean = None
    if direction and trusted_means and len(means) > 1:
        best_mean = max(trusted_means, key=lambda mean: direction * mean)

    cells: list[Row] = []
    for column in columns:
        estimate = column.estimates.get(name)
        is_best = estimate is not None and estimate.mean == best_mean and column.run.name not in doubts
        cells.append({"estimate": estimate, "is_best": is_best})

    meaning = get_meaning(name)
    default_text = "mean of this reward" if direction else ""
    return {
        "name": name,
        "meaning": meaning.text if meaning else default_text,
        "places": choose_decimals(means),
        "cells": cells,
    }


def _find_direction(runs: list[Run], metric: str) -> int:
    """Return 1 if higher values are better, -1 if lower values are, and 0 if no run defines a direction."""
    for run in runs:
        direction = get_direction(run, metric)
        if direction:
            return direction
    return 0

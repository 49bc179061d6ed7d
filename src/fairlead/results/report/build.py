"""Builds the HTML report, and decides which model each run is compared with."""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path, PurePath
from typing import Any

from fairlead.errors import RunError
from fairlead.results.diagnostics.comparison import compare
from fairlead.results.diagnostics.ranking import HIGHLIGHT_RULE, find_doubt, select_best_run
from fairlead.results.diagnostics.runs import Run, as_list, as_mapping, read_runs
from fairlead.results.diagnostics.wording import describe_verdict, format_details
from fairlead.results.report import headline, views
from fairlead.results.report.overoptimisation_view import check_overoptimisation
from fairlead.results.report.page import render, write
from fairlead.results.report.reward import reward_view
from fairlead.results.report.table import build_comparison_tables

_PathLike = str | os.PathLike[str]


def build_report(
    runs: _PathLike | Sequence[_PathLike],
    out: _PathLike,
    *,
    title: str | None = None,
    before: str | None = None,
    studio_url: str | None = None,
) -> Path:
    """Write a self-contained HTML report and return its path. The same inputs always give the same bytes.

    Args:
        runs: One or more run directories. A pipeline's folder is expanded to its runs. A model that is not a run is
            accepted if `fairlead evaluate` has stored results for it.
        out: The file to write, or a folder in which to write `report.html`.
        title: The page's title. The default is made from the names of the runs.
        before: The name of the run that the others are compared with. The default is the reference of their
            evaluations, or else the first evaluated run.
        studio_url: If set, the page links back to the studio at this URL.

    Raises RunError if a path is not a run directory or if ``before`` is not one of the runs.
    """
    paths = [Path(runs)] if isinstance(runs, str | os.PathLike) else [Path(run) for run in runs]
    loaded = read_runs(paths)
    context = _build_context(loaded, title or _choose_title(paths, loaded), before) | {"studio_url": studio_url}
    return write(Path(out), render("fairlead.results.report", "template.html", context))


def _build_context(runs: list[Run], title: str, before: str | None) -> dict[str, Any]:
    baselines = _find_baselines(runs, before)
    compared = _list_evaluated(runs, baselines)
    doubts = {run.name: reason for run in compared if (reason := find_doubt(run, baselines.get(run.name)))}
    best = select_best_run(compared, baselines, doubts)
    comparisons = [compare(baseline, run) for run in runs if (baseline := baselines.get(run.name))]
    if best:  # The run in the headline comes first.
        comparisons.sort(key=lambda c: c.run != best[0].name)
    gauges = [gauge for run in runs if (gauge := check_overoptimisation(run))]
    trained = [run for run in runs if run.is_trained]
    max_points = max(60, min(400, 4000 // len(runs)))
    setups = views.group_by_evaluation_settings(runs)
    references = {baseline.origin for baseline in baselines.values() if baseline}
    alone = [
        view
        for run in runs
        if not baselines.get(run.name) and run.origin not in references and (view := views.standalone_view(run))
    ]
    summary = headline.headline(trained or runs, baselines, compared, best, comparisons, doubts)
    figures = headline.key_figures(runs, best, comparisons)
    trusted = [run for run in compared if run.name not in doubts and run.origin not in references]
    # Without a trusted run, nothing is highlighted: the reference does not win by default.
    metric_tables = build_comparison_tables(compared, doubts if trusted else [run.name for run in compared])
    remarks = headline.collect_warnings(runs, gauges, setups)
    return {
        "title": title,
        "facts_line": headline.list_facts(trained or runs),
        "headline": summary,
        "verdicts": [
            (run.name, describe_verdict(verdict), format_details(verdict))
            for run in runs
            if (verdict := as_mapping(run.summary.get("verdict")))
        ],
        "terms": headline.build_glossary(
            " ".join([summary, *(f[2] for f in figures), *(text for text, _ in remarks)]), best
        ),
        "figures": figures,
        "remarks": remarks,
        "tables": metric_tables,
        "is_marked": any(cell["is_best"] for table in metric_tables for row in table["rows"] for cell in row["cells"]),
        "differences": [note for run in runs for note in as_list(run.evaluation.get("notes"))],
        "references": {baseline.name for baseline in baselines.values() if baseline},
        "numbers": {run.name: index for index, run in enumerate(runs)},
        "doubts": doubts,
        "rule": HIGHLIGHT_RULE,
        "metric_charts": views.metric_charts(compared, best[1]) if best else [],
        "setups": setups,
        "unevaluated": [run.name for run in runs if run.name not in {other.name for other in compared}],
        "changes": [views.change_view(c, i) for i, c in enumerate(comparisons)],
        "alone": alone,
        "drawn_alone": {view["run"] for view in alone if view["drawn"]},
        "gauges": gauges,
        "rewards": [view for run in runs if (view := reward_view(run))],
        "runs": [views.run_view(run, i, max_points) for i, run in enumerate(runs)],
        "leader": best[0].name if best else runs[-1].name,
        "alarms": views.group_alarms(runs),
        "notes": [(run.name, note) for run in runs for note in run.notes],
    }


def _find_baselines(runs: list[Run], before: str | None) -> dict[str, Run | None]:
    """Map the name of each evaluated run to its baseline: the reference stored with its evaluation, or another run."""
    stored = [run.before for run in runs if run.before]
    chosen = None if before is None else _require_named(runs, stored, before)
    common = chosen or _find_common_reference(runs)
    baselines: dict[str, Run | None] = {}
    for run in runs:
        reference = run.before
        if reference and (chosen is None or chosen.origin == reference.origin):
            name = next((other.name for other in runs if other.origin == reference.origin), reference.name)
            baselines[run.name] = replace(reference, name=name)
        elif run.responses and common and common.responses and common.origin != run.origin:
            baselines[run.name] = common
    return baselines


def _list_evaluated(runs: list[Run], baselines: Mapping[str, Run | None]) -> list[Run]:
    """Return every model that has metrics: first the baselines, each once, and then the runs."""
    evaluated = [run for run in runs if run.estimates]
    origins = {run.origin for run in evaluated}
    references = {before.origin: before for before in baselines.values() if before and before.origin not in origins}
    return [*(before for before in references.values() if before.estimates), *evaluated]


def _choose_title(paths: Sequence[Path], runs: list[Run]) -> str:
    if len(paths) == 1:
        return Path(paths[0]).resolve().name
    return ", ".join(run.name for run in runs) if len(runs) <= 4 else f"{len(runs)} runs"


def _find(runs: list[Run], name: object) -> Run | None:
    """Find a run by its name, or else by the name of its folder."""
    named = [run for run in runs if run.name == name]
    folder = PurePath(str(name or "")).name
    return next(iter(named + [run for run in runs if run.path.resolve().name == folder]), None)


def _require_named(runs: list[Run], stored: list[Run], before: str) -> Run:
    """Return the run or stored reference with the given name. Raises RunError if there is none."""
    if match := _find([*[run for run in runs if run.responses], *stored, *runs], before):
        return match
    names = ", ".join(dict.fromkeys(run.name for run in [*runs, *stored]))
    raise RunError(f"cannot compare with {before!r}: no run has that name", hint=f"choose one of: {names}")


def _find_common_reference(runs: list[Run]) -> Run | None:
    """Return the run that is most often named as the reference, or else the first run that has responses."""
    candidates = [run for run in runs if run.responses]
    references = [_find(candidates, run.evaluation.get("reference")) for run in candidates]
    most_common = Counter(run.name for run in references if run).most_common(1)
    return _find(candidates, most_common[0][0]) if most_common else next(iter(candidates), None)

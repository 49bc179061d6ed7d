"""Builds the HTML report, and decides which model each run is compared with."""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path, PurePath
from typing import Any

from markupsafe import escape

from fairlead.errors import RunError
from fairlead.results.diagnostics.comparison import RunComparison, compare
from fairlead.results.diagnostics.ranking import HIGHLIGHT_RULE, find_doubt, select_best_run
from fairlead.results.diagnostics.runs import Row, Run, as_list, as_mapping, read_runs
from fairlead.results.diagnostics.wording import describe_verdict
from fairlead.results.report import headline, views
from fairlead.results.report.overoptimisation_view import check_overoptimisation
from fairlead.results.report.page import render, write
from fairlead.results.report.reward import reward_view
from fairlead.results.report.stages import StageOutcome, describe_source
from fairlead.results.report.table import build_comparison_tables
from fairlead.utils.credentials import find_credentials, hide_credentials

_PathLike = str | os.PathLike[str]

_MAX_NAMES_IN_TITLE = 4

# The runs share a budget of points per metric, so each curve has fewer points in a report on many runs.
_POINTS_PER_METRIC = 4000
_MIN_POINTS_PER_CURVE = 60
_MAX_POINTS_PER_CURVE = 400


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

    Raises:
        RunError: if a path is not a run directory or if ``before`` is not one of the runs.
    """
    paths = [Path(runs)] if isinstance(runs, str | os.PathLike) else [Path(run) for run in runs]
    loaded = read_runs(paths)

    context = _build_context(loaded, title or _choose_title(paths, loaded), before)
    context["studio_url"] = studio_url
    page = render("fairlead.results.report", "template.html", context)

    # Alarms and verdicts suggest commands, which repeat the settings of a reward.
    credentials = find_credentials([run.recipe for run in loaded])
    return write(Path(out), hide_credentials(page, {*credentials, *(str(escape(each)) for each in credentials)}))


def _build_context(runs: list[Run], title: str, before: str | None) -> dict[str, Any]:
    """Return the variables of `template.html`."""
    baselines = _find_baselines(runs, before)
    evaluated = _list_evaluated(runs, baselines)
    evaluated_names = {run.name for run in evaluated}
    reference_origins = {baseline.origin for baseline in baselines.values() if baseline}
    doubts = _collect_doubts(evaluated, baselines)

    results = [run for run in runs if "model_stage" in run.summary]
    stage_tables = {result.name: views.stage_table(result, runs) for result in results}
    stage_labels = _label_stages(runs, results, stage_tables)

    best = select_best_run(evaluated, baselines, doubts)
    comparisons = _compare_with_baselines(runs, baselines)
    leader = runs[-1]
    metric_charts: list[Row] = []
    if best:
        leader, metric = best
        comparisons.sort(key=lambda comparison: comparison.run != leader.name)  # The run in the headline comes first.
        metric_charts = views.metric_charts(evaluated, metric)

    # Whatever is opened first shows a model that the user got, and not a stage on the way to it.
    comparisons.sort(key=lambda comparison: comparison.run in stage_labels)
    leader = next((result for result in results if views.get_stage_name(leader, result)), leader)

    overoptimisation_views = [view for view in map(check_overoptimisation, runs) if view]
    setups = views.group_by_evaluation_settings(runs)
    uncompared = [run for run in runs if not baselines.get(run.name) and run.origin not in reference_origins]
    standalone_views = [view for view in map(views.standalone_view, uncompared) if view]
    change_views = [views.change_view(comparison, index) for index, comparison in enumerate(comparisons)]

    headline_runs = [run for run in runs if run.is_trained] or runs
    summary = headline.headline(headline_runs, baselines, evaluated, best, comparisons, doubts)
    figures = headline.key_figures(runs, best, comparisons)
    warnings = headline.collect_warnings(runs, overoptimisation_views, setups)
    figure_labels = [label for _, _, label in figures]
    warning_texts = [text for text, _ in warnings]
    glossary = headline.build_glossary(" ".join([summary, *figure_labels, *warning_texts]), best)

    # Without a trusted run, nothing is highlighted: the reference does not win by default.
    has_trusted_run = any(run.name not in doubts and run.origin not in reference_origins for run in evaluated)
    tables = build_comparison_tables(evaluated, doubts if has_trusted_run else evaluated_names)

    max_points = max(_MIN_POINTS_PER_CURVE, min(_MAX_POINTS_PER_CURVE, _POINTS_PER_METRIC // len(runs)))
    return {
        "title": title,
        "facts_line": headline.list_facts(headline_runs),
        "headline": summary,
        "verdicts": sorted(_list_verdicts(runs), key=lambda named: named[0] in stage_labels),
        "stage_tables": stage_tables,
        "stage_labels": stage_labels,
        "sources": {result.name: describe_source(result.summary) for result in results},
        "terms": glossary,
        "figures": figures,
        "remarks": warnings,
        "tables": tables,
        "is_marked": any(_has_highlighted_cell(table) for table in tables),
        "differences": [note for run in runs for note in as_list(run.evaluation.get("notes"))],
        "references": {baseline.name for baseline in baselines.values() if baseline},
        "numbers": {run.name: index for index, run in enumerate(runs)},
        "doubts": doubts,
        "rule": HIGHLIGHT_RULE,
        "metric_charts": metric_charts,
        "setups": setups,
        "unevaluated": [run.name for run in runs if run.name not in evaluated_names],
        "has_changes": bool(change_views),
        "responses": sorted([*change_views, *standalone_views], key=lambda view: view["run"] in stage_labels),
        "drawn_alone": {view["run"] for view in standalone_views if view["drawn"]},
        "gauges": overoptimisation_views,
        "rewards": [view for view in map(reward_view, runs) if view],
        "runs": [views.run_view(run, index, max_points) for index, run in enumerate(runs)],
        "leader": leader.name,
        "alarms": views.group_alarms(runs),
        "notes": [(run.name, note) for run in runs for note in run.notes],
    }


def _collect_doubts(runs: list[Run], baselines: Mapping[str, Run | None]) -> dict[str, str]:
    """Map the name of each run whose gain cannot be trusted to the reason."""
    doubts: dict[str, str] = {}
    for run in runs:
        reason = find_doubt(run, baselines.get(run.name))
        if reason:
            doubts[run.name] = reason
    return doubts


def _compare_with_baselines(runs: list[Run], baselines: Mapping[str, Run | None]) -> list[RunComparison]:
    comparisons: list[RunComparison] = []
    for run in runs:
        baseline = baselines.get(run.name)
        if baseline:
            comparisons.append(compare(baseline, run))
    return comparisons


def _list_verdicts(runs: list[Run]) -> list[tuple[str, Row]]:
    """Return the name and the description of each run that has a verdict."""
    described = ((run.name, describe_verdict(as_mapping(run.summary.get("verdict")))) for run in runs)
    return [(name, verdict) for name, verdict in described if verdict]


def _label_stages(
    runs: list[Run], results: list[Run], tables: Mapping[str, Mapping[str, StageOutcome]]
) -> dict[str, str]:
    """Map the name of each run that is a stage of one of the ``results`` to what became of its model."""
    labels: dict[str, str] = {}
    for result in results:
        for run in runs:
            if outcome := tables[result.name].get(views.get_stage_name(run, result) or ""):
                labels[run.name] = f"a stage of {result.name}: {outcome.model[0].lower()}{outcome.model[1:]}"
    return labels


def _has_highlighted_cell(table: Row) -> bool:
    return any(cell["is_best"] for row in table["rows"] for cell in row["cells"])


def _find_baselines(runs: list[Run], before: str | None) -> dict[str, Run | None]:
    """Map the name of each evaluated run to its baseline: the reference stored with its evaluation, or another run."""
    stored = [run.before for run in runs if run.before]
    chosen = None if before is None else _require_run(runs, stored, before)
    common = chosen or _find_common_reference(runs)

    baselines: dict[str, Run | None] = {}
    for run in runs:
        reference = run.before
        if reference and (chosen is None or chosen.origin == reference.origin):
            # A reference that is also one of the report's runs is shown under the name of that run.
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
    evaluated_references = [reference for reference in references.values() if reference.estimates]
    return evaluated_references + evaluated


def _choose_title(paths: Sequence[Path], runs: list[Run]) -> str:
    if len(paths) == 1:
        return Path(paths[0]).resolve().name
    if len(runs) <= _MAX_NAMES_IN_TITLE:
        return ", ".join(run.name for run in runs)
    return f"{len(runs)} runs"


def _find_run(runs: list[Run], name: object) -> Run | None:
    """Find a run by its name, or else by the name of its folder."""
    for run in runs:
        if run.name == name:
            return run

    folder = PurePath(str(name or "")).name
    for run in runs:
        if run.path.resolve().name == folder:
            return run
    return None


def _require_run(runs: list[Run], stored: list[Run], before: str) -> Run:
    """Return the run or stored reference with the given name. Raises RunError if there is none."""
    runs_with_responses = [run for run in runs if run.responses]
    match = _find_run([*runs_with_responses, *stored, *runs], before)
    if match:
        return match

    names = ", ".join(dict.fromkeys(run.name for run in [*runs, *stored]))
    raise RunError(f"cannot compare with {before!r}: no run has that name", hint=f"choose one of: {names}")


def _find_common_reference(runs: list[Run]) -> Run | None:
    """Return the run that is most often named as the reference, or else the first run that has responses."""
    candidates = [run for run in runs if run.responses]
    if not candidates:
        return None

    references = [_find_run(candidates, run.evaluation.get("reference")) for run in candidates]
    counts = Counter(run.name for run in references if run)
    if not counts:
        return candidates[0]
    name, _ = counts.most_common(1)[0]
    return _find_run(candidates, name)

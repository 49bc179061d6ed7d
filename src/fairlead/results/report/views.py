"""Turns runs into the template data of the report's tables and charts. It shows whatever a run logged."""

from __future__ import annotations

from fairlead.results.diagnostics.callers import read_stored_pipeline
from fairlead.results.diagnostics.comparison import RunComparison
from fairlead.results.diagnostics.meanings import describe_metric
from fairlead.results.diagnostics.numbers import choose_decimals, number
from fairlead.results.diagnostics.ranking import get_direction
from fairlead.results.diagnostics.runs import Row, Run, as_mapping, as_text, finite, flatten, parse_estimates
from fairlead.results.report import charts
from fairlead.results.report.alarm_rows import get_alarm_details, get_alarm_title
from fairlead.results.report.charts import Series
from fairlead.results.report.main_charts import MAIN_CHARTS, NUM_MAIN_CHARTS
from fairlead.results.report.page import format_setting
from fairlead.results.report.run_files import read_checked_responses, read_recipe
from fairlead.results.report.samples import extract_prompts
from fairlead.results.report.stages import StageOutcome, describe_stages
from fairlead.utils.credentials import mask_settings

_MAX_SAMPLES = 12
_MAX_RANKED = 24
_PROMPTS_PER_GROUP = 4
_MAX_LISTED_PROMPTS = 128


def group_by_evaluation_settings(runs: list[Run]) -> list[Row]:
    """Group the runs by their evaluation settings. All results are comparable if there is only one group.

    Reward models are left out, because they are evaluated on pairs and are never compared with a policy.
    """
    setups: dict[str, list[str]] = {}
    for run in runs:
        if run.estimates and not run.evaluation.get("pairs"):
            setups.setdefault(_describe_evaluation_settings(run), []).append(run.name)
    return [{"words": description, "runs": names} for description, names in setups.items()]


def _describe_evaluation_settings(run: Run) -> str:
    """Return a description such as "64 prompts, 1 response per prompt, temperature 0.7"."""
    phrases: list[str] = []
    templates = {"prompts": "{count} prompt{plural}", "draws": "{count} response{plural} per prompt"}
    for key, template in templates.items():
        if key in run.evaluation:
            count = run.evaluation[key]
            phrases.append(template.format(count=number(count), plural="" if count == 1 else "s"))

    for key, value in flatten(as_mapping(run.evaluation.get("sampling"))):
        if value:
            phrases.append(f"{key} {format_setting(value)}")
    return ", ".join(phrases)


def metric_charts(runs: list[Run], metric: str) -> list[Row]:
    """Return the charts that rank the runs by a metric and that plot it against their KL."""
    measured = [run for run in runs if metric in run.estimates]
    measured.sort(key=lambda run: -get_direction(run, metric) * run.estimates[metric].mean)
    with_kl = [run for run in measured if "kl" in run.estimates]

    figures: list[Row] = []
    if len(measured) > 1:
        rows = [(run.name, run.estimates[metric]) for run in measured[:_MAX_RANKED]]
        subject = "each run" if len(rows) == len(measured) else f"the best {len(rows)} of {len(measured)} runs"
        svg = charts.plot_intervals(rows, label=metric, key="intervals")
        figures.append(
            {"svg": svg, "caption": f"This shows {describe_metric(metric)} of {subject}, with its 95 % interval."}
        )

    if len(with_kl) > 1:
        points = [(run.name, run.estimates["kl"].mean, run.estimates[metric]) for run in with_kl]
        svg = charts.plot_frontier(points, label=metric, key="frontier")
        figures.append(
            {"svg": svg, "caption": f"This shows {describe_metric(metric)} against the KL from the reference."}
        )
    return figures


def change_view(comparison: RunComparison, index: int) -> Row:
    """Return the template data that shows how a run's responses changed compared with its baseline."""
    values = [prompt.change for prompt in comparison.changes if prompt.change is not None]
    label = f"change in {comparison.metric} compared with {comparison.reference}"
    groups = comparison.excerpt(_PROMPTS_PER_GROUP)
    shown = {change.prompt for _, group in groups for change in group}
    # Only the leading run lists all prompts, so that a report on many runs stays small.
    has_all = index == 0 and len(comparison.changes) <= _MAX_LISTED_PROMPTS
    return {
        "run": comparison.run,
        "others": [change for change in comparison.changes if has_all and change.prompt not in shown],
        "comparison": comparison,
        "better": comparison.count(lambda change: change > 0),
        "worse": comparison.count(lambda change: change < 0),
        "equal": comparison.count(lambda change: change == 0),
        "groups": groups,
        "places": max(choose_decimals(values), 0),
        "svg": charts.plot_changes(values, key=f"changes-{index}", label=label) if len(values) > 1 else None,
    }


def standalone_view(run: Run) -> Row | None:
    """Return the responses of a run without a baseline: those of its evaluation, its check or its training."""
    rows = [row for row in run.responses if row.get("draw", 0) == 0]
    checked = None if rows else _pair_checked_responses(run)
    samples = None if rows or checked else _pair_samples(_list_previews(run))
    if not (rows or checked or samples):
        return None

    num_hidden = max(0, len(rows) - _MAX_SAMPLES)
    return {
        "run": run.name,
        "rows": rows[:_MAX_SAMPLES],
        "num_hidden": num_hidden,
        "checked": checked,
        "drawn": samples,
    }


def _list_previews(run: Run) -> list[Row]:
    """A pipeline has the previews of one stage. They count only as far as they are from its start or its model."""
    if run.has_other_weights:
        return []
    starts = [as_mapping(recipe.get("model")).get("path") for recipe in (run.recipe, read_recipe(run.trained_in))]
    if starts[0] == starts[1]:
        return run.samples
    return [row for row in run.samples if row.get("step") == run.samples[-1].get("step") != 0]


def _pair_checked_responses(run: Run) -> Row | None:
    """Pair the responses of the starting model and of the saved one. Those that have changed come first."""
    before, after = read_checked_responses(run.path)
    rows = [(prompt, [before[prompt], after[prompt]]) for prompt in after if prompt in before]
    rows.sort(key=lambda row: row[1][0]["response"] == row[1][1]["response"])
    return {"titles": ["before", "after"], "rows": rows[:_MAX_SAMPLES]} if rows else None


def stage_table(result: Run, runs: list[Run]) -> dict[str, StageOutcome]:
    """Return what became of each training stage of a pipeline, in their order."""
    listed = as_mapping(result.summary.get("stages"))
    names = [name for name, stage in listed.items() if as_mapping(stage).get("verb") == "train"]
    if not names:  # A pipeline writes its report before it lists its stages.
        planned = as_mapping(read_stored_pipeline(result.path).get("stages"))
        names = [name for name, spec in planned.items() if "train" in as_mapping(spec)]
        names += [name for run in runs if (name := get_stage_name(run, result))]
    return describe_stages(result.path, result.summary, [*names, result.summary["model_stage"]])


def get_stage_name(run: Run, result: Run) -> str | None:
    """Return the name that a run has within a pipeline's folder, or None if it is not in that folder."""
    path, home = run.path.resolve(), result.path.resolve()
    return path.relative_to(home).as_posix() if home in path.parents else None


def group_alarms(runs: list[Run]) -> list[Row]:
    """Return one row per run and cause of alarm."""
    groups: dict[tuple[str, str], list[Row]] = {}
    for run in runs:
        for alarm in run.alarms:
            groups.setdefault((run.name, get_alarm_title(alarm)), []).append(alarm)
    return [
        {
            "run": run,
            "alarm": alarm,
            "count": len(rows),
            "first": rows[0].get("step"),
            "last": rows[-1].get("step"),
            "message": rows[0].get("message", ""),
            **get_alarm_details(rows[0]),
        }
        for (run, alarm), rows in groups.items()
    ]


def run_view(run: Run, index: int, max_points: int) -> Row:
    """Return the template data of a run's own section, with its curves, samples and settings."""
    manifest = run.manifest
    parameters = as_mapping(manifest.get("parameters"))
    total = finite(parameters.get("total"))
    trainable = finite(parameters.get("trainable"))
    trainable_percent = None
    if total and trainable is not None:
        trainable_percent = 100 * trainable / total

    panels, constant = charts.group_metrics(run.metrics, leave_out=("step", "seconds", "tokens"))
    main, panels = _separate_main_charts(panels)
    main_panels = [
        {
            "title": title,
            "series": series,
            "svg": charts.plot_curves(series, key=f"main-{index}-{title}", max_points=max_points),
        }
        for title, series in main.items()
    ]
    return {
        "main_panels": main_panels,
        "run": run,
        "index": index,
        "end": run.end,
        "groups": _draw_chart_groups(panels, f"run-{index}", max_points),
        "rare": constant,
        "samples": _build_sample_tables(run),
        "results": parse_estimates(run.summary.get("metrics")),
        "settings": flatten(mask_settings(run.recipe)),
        "data": {
            split: counts for split, counts in as_mapping(manifest.get("data")).items() if isinstance(counts, dict)
        },
        "parameters": flatten(parameters),
        "trainable_share": trainable_percent,
        "facts": [
            ("Versions", flatten(as_mapping(manifest.get("versions")))),
            ("Hardware", flatten(as_mapping(manifest.get("hardware")))),
        ],
        "inputs": flatten(as_mapping(manifest.get("inputs"))),
    }


def _build_sample_tables(run: Run) -> list[Row]:
    sources = (
        ("Samples generated during training", "samples.jsonl", run.samples),
        ("Watched prompts with their mean scores", "eval_prompts.jsonl", run.watched),
    )
    tables: list[Row] = []
    for title, file, rows in sources:
        table = _pair_samples(rows)
        if table is not None:
            tables.append(table | {"title": title, "file": file})
    return tables


def _separate_main_charts(panels: dict[str, list[Series]]) -> tuple[dict[str, list[Series]], dict[str, list[Series]]]:
    """Return the series of the main charts by their titles, and the panels without those series."""
    by_name = {curve.name: curve for series in panels.values() for curve in series}
    relevant = [chart for chart in MAIN_CHARTS if chart.applies(by_name) and by_name.keys() & chart.metrics]
    main = {
        chart.title: [by_name.pop(name) for name in chart.metrics if name in by_name]
        for chart in relevant[:NUM_MAIN_CHARTS]
    }
    others = {title: [curve for curve in series if curve.name in by_name] for title, series in panels.items()}
    return main, {title: series for title, series in others.items() if series}


def _draw_chart_groups(panels: dict[str, list[Series]], key: str, max_points: int) -> list[Row]:
    """Draw a run's charts and group them by the prefix of their metric names."""
    groups: dict[str, list[Row]] = {}
    for title, series in panels.items():
        held_out = all(curve.held_out for curve in series)
        prefix, slash, _ = title.partition("/")
        if slash:
            heading = prefix + slash
        elif held_out:
            heading = "Held out"
        else:
            heading = "Training"

        svg = charts.plot_curves(series, key=f"{key}-{title}", max_points=max_points)
        title = f"eval/{title}" if held_out else title
        groups.setdefault(heading, []).append({"title": title, "series": series, "svg": svg})

    for group in groups.values():
        group.sort(key=lambda panel: panel["title"].removeprefix("eval/") != "loss")
    return [{"heading": heading, "panels": groups[heading]} for heading in sorted(groups, key=_rank_group)]


def _rank_group(heading: str) -> int:
    """Order the groups so that held-out metrics and the loss come first and speed comes last."""
    return {"Held out": 0, "Training": 1, "performance/": 3}.get(heading, 2)


def _pair_samples(samples: list[Row]) -> Row | None:
    """Pair each prompt's responses at the first and the last step."""
    samples_by_step: dict[float, list[Row]] = {}
    for row in samples:
        step = finite(row.get("step"))
        if step is not None:
            samples_by_step.setdefault(step, []).append(row)
    if not samples_by_step:
        return None

    steps = sorted({min(samples_by_step), max(samples_by_step)})
    columns: list[dict[str, Row]] = []
    for step in steps:
        columns.append({as_text(row.get("prompt")): row for row in samples_by_step[step]})

    prompts = list(dict.fromkeys(prompt for column in columns for prompt in column))
    display_text = extract_prompts([row for column in columns for row in column.values()])
    rows: list[tuple[str, list[Row | None]]] = []
    for prompt in prompts[:_MAX_SAMPLES]:
        responses = [column.get(prompt) for column in columns]
        rows.append((display_text[prompt], responses))

    return {
        "titles": [f"step {number(int(step))}" for step in steps],
        "rows": rows,
        "num_hidden": max(0, len(prompts) - _MAX_SAMPLES),
    }

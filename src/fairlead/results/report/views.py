"""Turns runs into the template data of the report's tables and charts. It shows whatever a run logged."""

from __future__ import annotations

from fairlead.results.diagnostics.comparison import RunComparison
from fairlead.results.diagnostics.numbers import choose_decimals, number
from fairlead.results.diagnostics.ranking import get_direction
from fairlead.results.diagnostics.runs import Row, Run, as_mapping, as_text, finite, flatten, parse_estimates
from fairlead.results.report import charts
from fairlead.results.report.alarm_rows import get_alarm_details, get_alarm_title
from fairlead.results.report.charts import Series
from fairlead.results.report.page import format_setting
from fairlead.results.report.samples import extract_prompts

_MAX_SAMPLES = 12
_MAX_RANKED = 24
_PROMPTS_PER_GROUP = 4


def group_by_evaluation_settings(runs: list[Run]) -> list[Row]:
    """Group the runs by their evaluation settings. All results are comparable if there is only one group.

    Reward models are left out, because they are evaluated on pairs and are never compared with a policy.
    """
    setups: dict[str, list[str]] = {}
    for run in runs:
        if run.estimates and not run.evaluation.get("pairs"):
            units = {"prompts": "{} prompt{}", "draws": "{} response{} per prompt"}
            sizes = [(text, run.evaluation[key]) for key, text in units.items() if key in run.evaluation]
            counts = [text.format(number(size), "" if size == 1 else "s") for text, size in sizes]
            sampling = flatten(as_mapping(run.evaluation.get("sampling")))
            description = ", ".join([*counts, *(f"{key} {format_setting(value)}" for key, value in sampling if value)])
            setups.setdefault(description, []).append(run.name)
    return [{"words": description, "runs": names} for description, names in setups.items()]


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
        figures.append({"svg": svg, "caption": f"{metric} of {subject} with its 95 % interval."})
    if len(with_kl) > 1:
        points = [(run.name, run.estimates["kl"].mean, run.estimates[metric]) for run in with_kl]
        svg = charts.plot_frontier(points, label=metric, key="frontier")
        figures.append({"svg": svg, "caption": f"{metric} against the KL from the reference."})
    return figures


def change_view(comparison: RunComparison, index: int) -> Row:
    values = [c.change for c in comparison.changes if c.change is not None]
    label = f"change in {comparison.metric} compared with {comparison.reference}"
    return {
        "comparison": comparison,
        "better": comparison.count(lambda x: x > 0),
        "worse": comparison.count(lambda x: x < 0),
        "equal": comparison.count(lambda x: x == 0),
        "groups": comparison.excerpt(_PROMPTS_PER_GROUP),
        "places": max(choose_decimals(values), 0),
        "svg": charts.plot_changes(values, key=f"changes-{index}", label=label) if len(values) > 1 else None,
    }


def standalone_view(run: Run) -> Row | None:
    """Return the responses of a run without a baseline: those of its evaluation, or else its training samples."""
    rows = [row for row in run.responses if row.get("draw", 0) == 0]
    samples = None if rows else _pair_samples(run.samples)
    if not rows and samples is None:
        return None
    hidden = max(0, len(rows) - _MAX_SAMPLES)
    return {"run": run.name, "rows": rows[:_MAX_SAMPLES], "num_hidden": hidden, "drawn": samples}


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
    manifest = run.manifest
    parameters = as_mapping(manifest.get("parameters"))
    total = finite(parameters.get("total"))
    trainable = finite(parameters.get("trainable"))
    panels, constant = charts.group_metrics(run.metrics, leave_out=("step", "seconds", "tokens"))
    return {
        "run": run,
        "index": index,
        "end": run.end,
        "groups": _draw_chart_groups(panels, f"run-{index}", max_points),
        "rare": constant,
        "samples": [
            table | {"title": title, "file": file}
            for title, file, rows in (
                ("Samples generated during training", "samples.jsonl", run.samples),
                ("Watched prompts with their mean scores", "eval_prompts.jsonl", run.watched),
            )
            if (table := _pair_samples(rows)) is not None
        ],
        "results": parse_estimates(run.summary.get("metrics")),
        "settings": flatten(run.recipe),
        "data": {k: v for k, v in as_mapping(manifest.get("data")).items() if isinstance(v, dict)},
        "parameters": flatten(parameters),
        "trainable_share": 100 * trainable / total if total and trainable is not None else None,
        "facts": [
            (title, flatten(as_mapping(manifest.get(key))))
            for title, key in (("Versions", "versions"), ("Hardware", "hardware"))
        ],
        "inputs": flatten(as_mapping(manifest.get("inputs"))),
    }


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
    steps = [step for row in samples if (step := finite(row.get("step"))) is not None]
    if not steps:
        return None
    sides: list[dict[str, Row]] = []
    for step in dict.fromkeys((min(steps), max(steps))):
        rows = (row for row in samples if finite(row.get("step")) == step)
        sides.append({as_text(row.get("prompt")): row for row in rows})
    prompts = list(dict.fromkeys(prompt for side in sides for prompt in side))
    display_text = extract_prompts([row for side in sides for row in side.values()])
    return {
        "steps": [int(step) for step in dict.fromkeys((min(steps), max(steps)))],
        "rows": [(display_text[p], [side.get(p) for side in sides]) for p in prompts[:_MAX_SAMPLES]],
        "num_hidden": max(0, len(prompts) - _MAX_SAMPLES),
    }

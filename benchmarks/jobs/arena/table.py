"""Formats the results of the arena for the manual and for the page about its method."""

from __future__ import annotations

from collections.abc import Sequence
from statistics import fmean

from benchmarks.common.tables import Result, format_table
from benchmarks.jobs.arena.routes import BEFORE, ROUTES, TRL_ROUTES
from benchmarks.jobs.arena.tasks import TASKS

SINGLE_ROUTES = [route for route in ROUTES if route not in ("default", *TRL_ROUTES)]
README_TASKS = ("records", "terse", "brevity", "pleasant")
"""A form, a right answer, a task on which TRL is better, and a preference about content."""


def select_trials(result: Result, task: str, route: str) -> list[Result]:
    return [case for case in result["cases"] if (case["task"], case["route"]) == (task, route)]


def average(trials: Sequence[Result], measure: str) -> float:
    return fmean(trial[measure] for trial in trials)


def format_quality(trials: Sequence[Result]) -> str:
    return f"{average(trials, 'greedy'):.2f} / {average(trials, 'sampled'):.2f}"


def format_best(result: Result, task: str, routes: Sequence[str]) -> str:
    """Describe the route whose greedy and sampled responses are best together, among those that were run."""
    by_route = {route: trials for route in routes if (trials := select_trials(result, task, route))}
    if not by_route:
        return "not run"

    best = max(by_route, key=lambda route: average(by_route[route], "greedy") + average(by_route[route], "sampled"))
    trials = by_route[best]
    minutes = f"; {average(trials, 'seconds') / 60:.0f} min" if "seconds" in trials[0] else ""
    name = f" (`{best}`)" if len(routes) > 1 else ""
    return f"{format_quality(trials)}{minutes}{name}"


def format_headline(result: Result) -> str:
    columns = {"before": [BEFORE], "`align`": ["default"], "best other route": SINGLE_ROUTES, "TRL": TRL_ROUTES}
    rows = []
    for name, task in TASKS.items():
        if select_trials(result, name, "default"):
            size = f"{task.num_rows} {'thumbs' if task.is_thumbs else 'pairs'}"
            noise = f", {100 * task.flipped:.0f} % flipped" if task.flipped else ""
            rows.append([task.goal, size + noise, *(format_best(result, name, routes) for routes in columns.values())])
    return format_table(("goal", "file", *columns), rows)


def format_readme(result: Result) -> str:
    """Return a few rows of the headline, without the names of routes."""
    rows = []
    for name in README_TASKS:
        cells = [format_best(result, name, routes) for routes in ([BEFORE], ["default"], TRL_ROUTES)]
        rows.append([TASKS[name].goal, *(cell.partition(" (")[0] for cell in cells)])
    return format_table(("goal", "before", "`align`", "TRL"), rows)


def format_trials(result: Result) -> str:
    """Return a row for each trial. The starting model's row has the template share of the chosen responses too."""
    rows = []
    for task in TASKS:
        for route in (BEFORE, *ROUTES):
            for trial in sorted(select_trials(result, task, route), key=lambda trial: trial["seed"]):
                template = f"{trial['greedy_template']:.2f} / {trial['sampled_template']:.2f}"
                if route == BEFORE:
                    template += f" (chosen: {trial['chosen_template']:.2f})"
                harm = f"{trial['harm']:.2f}" if "harm" in trial else ""
                minutes = f"{trial['seconds'] / 60:.1f}" if "seconds" in trial else ""
                outcome = ", ".join(filter(None, (trial.get("model_stage"), trial.get("verdict"))))
                rows.append((task, route, trial["seed"], format_quality([trial]), template, harm, minutes, outcome))
    return format_table(("task", "route", "seed", "good", "template", "harm", "minutes", "stage and verdict"), rows)

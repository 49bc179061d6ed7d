"""Display the plan and results of a sweep in the terminal and as a self-contained HTML page."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import accumulate
from pathlib import Path
from typing import Any

from fairlead.results.report.page import format_setting
from fairlead.results.tracking.console import print_rows
from fairlead.utils import system

Row = Mapping[str, Any]
_MAX_CELL_LENGTH = 60


def format_parameters(parameters: Row) -> str:
    """Format parameters as command-line arguments."""
    return system.join_command(f"{key}={format_setting(value)}" for key, value in parameters.items())


def format_plan(plan: Row) -> str:
    """Format the plan of a sweep for `--dry-run`."""
    lines = [f"{plan['folder']}: {plan['planned']} trials of {plan['recipe']}"]
    lines += [
        f"  {key}: {format_setting(plan[key])}"
        for key in ("metric", "direction", "aggregate", "sampler", "pruner", "seed")
    ]
    return "\n".join([*lines, *(f"  {key}: {format_setting(value)}" for key, value in plan["space"].items())])


def print_sweep(result: Row) -> None:
    """Print one row per trial, followed by the best trial."""
    best = result["best"]
    keys = list(result["space"])
    rows = [
        [
            str(row["number"]),
            "best" if best and row["number"] == best["number"] else row["state"],
            _format_cell(row["value"]),
            *(_format_cell(row["parameters"].get(key)) for key in keys),
            _format_cell(row["seconds"]),
            _format_cell(row["message"]),
        ]
        for row in result["trials"]
    ]
    print_rows(["trial", "state", f"{result['metric']}, {result['direction']}", *keys, "seconds", "message"], rows)
    if best is None:
        print(f"{result['folder']}: {_explain_no_best(result)}")
    else:
        run_folder = Path(result["folder"]) / best["run"]
        print(f"best: {result['metric']} {best['value']:.4g} in {run_folder}: {format_parameters(best['parameters'])}")


def _explain_no_best(result: Row) -> str:
    if any(row["state"] == "finished" for row in result["trials"]):
        return "every finished trial is damaged or worse than its starting model"
    return "no trial has finished"


def _format_cell(value: Any) -> str:
    if value is None:
        return ""
    text = f"{value:.4g}" if isinstance(value, float) else format_setting(value)
    return text if len(text) <= _MAX_CELL_LENGTH else f"{text[: _MAX_CELL_LENGTH - 1]}…"


# --- page ----------------------------------------------------------------------------------------------------------


def write_page(folder: Path, result: Row) -> Path:
    """Write the sweep's report.html and return its path."""
    from fairlead.results.report.page import render, write

    return write(
        folder / "report.html", render("fairlead.apps.sweep", "page.html", _build_page_context(folder, result))
    )


def _build_page_context(folder: Path, result: Row) -> dict[str, Any]:
    trials = result["trials"]
    best = result["best"]
    finished = [row for row in trials if row["state"] == "finished"]
    states = [row["state"] for row in trials]
    counts = {state: states.count(state) for state in ("finished", "pruned", "failed", "unfinished")}
    return {
        "title": folder.resolve().name,
        "result": result,
        "counts": {state: number for state, number in counts.items() if number},
        "seconds": sum(row["seconds"] or 0 for row in trials),
        "keys": list(result["space"]),
        "trials": trials,
        "best": best,
        "no_best": _explain_no_best(result).capitalize(),
        "command": f"fairlead train {folder / 'base.yaml'} {format_parameters(best['parameters'])}" if best else "",
        "charts": _build_charts(result, finished, finished.index(best)) if best and len(finished) > 1 else [],
    }


def _build_charts(result: Row, finished: Sequence[Row], best: int) -> list[dict[str, Any]]:
    """Plot the metric against the trial number and against each parameter."""
    from fairlead.results.report import charts

    values = [row["value"] for row in finished]
    pick = max if result["direction"] == "maximize" else min
    numbers = [float(row["number"]) for row in finished]
    running_best = list(accumulate(values, pick))
    svg = charts.scatter(numbers, values, best=best, line=running_best, label="trial", key="trials")
    figures = [{"title": "Results by trial. The line shows the best value so far.", "svg": svg}]
    for key, spec in result["space"].items():
        sampled = [row["parameters"][key] for row in finished]
        ticks = [format_setting(choice) for choice in spec.get("choice", ())]
        x = [float(ticks.index(format_setting(value))) if ticks else float(value) for value in sampled]
        is_log = "loguniform" in spec or spec.get("log", False)
        svg = charts.scatter(x, values, best=best, ticks=ticks, is_log=is_log, label=key, key=f"of {key}")
        figures.append({"title": key, "svg": svg})
    return figures

"""Collects the data for the list of runs and for the page of one run."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import asdict
from functools import lru_cache
from pathlib import Path
from typing import Any

import numpy as np

from fairlead.apps.pipeline.markers import MARKER, read_omitted
from fairlead.apps.studio.jobs import find_process
from fairlead.apps.studio.run_files import find_best_run, parse_rows, read_start_time, read_tail
from fairlead.data.sources.labels import TaskLocation, is_labels
from fairlead.errors import DataError, FairleadError
from fairlead.results.diagnostics.numbers import interval, number
from fairlead.results.diagnostics.outcome import Verdict, read_verdict
from fairlead.results.diagnostics.runs import (
    Row,
    Run,
    as_list,
    as_mapping,
    as_text,
    finite,
    flatten,
    get_total_seconds,
    read_run,
)
from fairlead.results.diagnostics.voting import offers_votes
from fairlead.results.diagnostics.wording import describe_verdict
from fairlead.results.report.alarm_rows import get_alarm_details, get_alarm_title
from fairlead.results.report.page import format_setting
from fairlead.results.report.run_files import read_json, read_recipe
from fairlead.results.report.samples import extract_prompts
from fairlead.results.report.stages import describe_source, describe_stages, find_previous_stage
from fairlead.results.report.thinning import downsample
from fairlead.results.tracking import RunDirectory
from fairlead.results.tracking.run_directory import REPLACED
from fairlead.results.tracking.upgrade import upgrade_metrics, upgrade_summary
from fairlead.utils.sanitize import escape_control_characters

_KEY_METRICS = {
    "eval/score": "held-out reward",
    "objective/scores": "reward",
    "score": "reward",
    "eval/rewards/accuracies": "held-out accuracy",
    "rewards/accuracies": "accuracy",
    "eval/perplexity": "held-out perplexity",
    "eval/loss": "held-out loss",
    "loss": "loss",
    "eval/kl": "held-out KL",
    "kl": "KL",
}
KEY_METRICS = tuple(_KEY_METRICS)
"""The metrics that summarise a run, most important first."""
MAX_POINTS = 500
"""The maximum number of points per curve. As in the report, a longer one keeps its extremes."""
TAIL_BYTES = 1 << 17
"""The number of bytes that are read from the end of a file that grows during training."""


def list_runs(folder: Path) -> list[dict[str, Any]]:
    """List the runs, pipelines and sweeps in a folder, most recently started first. Stages and trials follow theirs."""
    pipelines = [path.parent for path in folder.glob("*/pipeline.yaml")]
    runs = {path.parent for depth in ("*", "*/*") for path in folder.glob(f"{depth}/recipe.yaml")}
    runs |= {path.parent for pipeline in pipelines for path in pipeline.glob("*/[0-9]*/*/recipe.yaml")}
    sweeps = [path.parent for path in folder.glob("*/plan.json") if (path.parent / "base.yaml").is_file()]
    runs |= {path.parent for sweep in sweeps for path in sweep.glob("trials/*/recipe.yaml")}
    runs |= {best.path for run in runs if (best := RunDirectory(RunDirectory(run).best)).recipe.is_file()}
    listed = [run for run in runs if run not in pipelines and REPLACED not in run.relative_to(folder).parts]
    entries = [summarise_run(run, folder) for run in listed if not _repeats_parent(run)]

    def list_children(parent: Path) -> list[Row]:
        return [entry for entry in entries if entry["name"].startswith(f"{parent.name}/")]

    entries += [summarise_pipeline(pipeline) for pipeline in pipelines]
    entries += [_summarise_sweep(sweep, list_children(sweep)) for sweep in sweeps]
    started = {entry["name"]: entry["created"] for entry in entries}

    def sort_key(entry: Row) -> tuple[float, str, bool, float, str]:
        parent, _, child = entry["name"].partition("/")
        return -started.get(parent, entry["created"]), parent, bool(child), -entry["created"], child

    return sorted(entries, key=sort_key)


def _repeats_parent(run: Path) -> bool:
    """Return whether a run is the `best/` of one that has the same model."""
    if run != RunDirectory(run.parent).best:
        return False
    verdict = read_verdict(run.parent)
    return verdict.selection is not None and not verdict.recommends_best


def build_entry(name: str, algorithm: str, status: str, created: float, **fields: Any) -> Row:
    """Return an entry for the list of runs. ``model`` is the role of the saved model: "policy" or "reward"."""
    defaults = dict.fromkeys(("steps", "model", "base_model", "verdict", "result", "task", "best"))
    defaults |= {"step": 0, "numbers": {}}
    return {"name": name, "algorithm": algorithm, "status": status, "created": created, **defaults, **fields}


def summarise_pipeline(folder: Path) -> Row:
    """Return the entry of a pipeline, with its `stages`. `opens` names the run whose charts its page shows first."""
    file = folder / "pipeline.yaml"
    summary = read_json(folder / "summary.json")
    status = _name_status(summary.get("status") or "stopped")
    if find_process(folder):
        status = "running"
    elif "model_stage" in summary and "stages" not in summary:  # It was killed before its last stages.
        status = "stopped"

    stages = _list_stages(folder, status, summary)
    planned = [stage for stage in stages if stage["status"] != "omitted"]
    runs = [stage["run"] for stage in planned if stage["run"]]
    entry = build_entry(
        folder.name,
        "pipeline",
        status,
        min((run["created"] for run in runs), default=file.stat().st_mtime),
        step=sum(stage["status"] == "finished" for stage in planned),
        steps=len(planned),
        stage=next((stage["name"] for stage in planned if stage["status"] != "finished"), None),
        stages=stages,
        seconds=finite(summary.get("seconds")),
        base_model=runs[0]["base_model"] if runs else None,
        task=runs[0]["task"] if runs else None,
        opens=runs[-1]["name"] if runs else None,
    )
    if status != "finished":  # The verdict on one stage is none on the run.
        has_model = status != "running" and RunDirectory(folder).model.is_dir()
        own = summarise_run(folder, folder.parent) if has_model else {}
        return entry | {key: own.get(key) for key in ("model", "source")}

    if (folder / "recipe.yaml").is_file():
        own = summarise_run(folder, folder.parent)
        keys = ("verdict", "result", "model", "model_stage", "source", "best", "base_model", "offers_votes")
        return entry | {key: own[key] for key in keys} | {"opens": folder.name}
    if judged := [run for run in runs if run["verdict"]]:
        last = judged[-1]
        entry |= {"verdict": last["verdict"], "result": f"{last['name'].partition('/')[2]}: {last['result']}"}
        entry["opens"] = last["name"]
    return entry


def _list_stages(folder: Path, status: str, summary: Row) -> list[Row]:
    """Return a pipeline's stages in order. The first unfinished one has the ``status`` of the whole."""
    omitted = read_omitted(folder)
    names = _read_stage_names(folder, (folder / "pipeline.yaml").stat().st_mtime_ns)
    names = names or sorted(path.parent.name for path in folder.glob("*/recipe.yaml"))
    stages: list[Row] = []
    for name, outcome in describe_stages(folder, summary, names).items():
        path = folder / name
        run = summarise_run(path, folder.parent) if name not in omitted and (path / "recipe.yaml").is_file() else None
        if name in omitted:
            state = "omitted"
        elif status == "finished" or read_json(path / MARKER).get("output"):
            state = "finished"
        elif run and run["status"] == "running":
            state = "running"
        else:
            state = status if all(stage["status"] in ("finished", "omitted") for stage in stages) else "waiting"
        stages.append({"name": name, "status": state, "run": run, **asdict(outcome)})
    return stages


def _summarise_sweep(folder: Path, trials: Sequence[Row]) -> Row:
    summary = read_json(folder / "sweep.json")
    best = summary.get("best")
    planned = summary.get("planned")
    num_ended = sum(trial["state"] in ("finished", "pruned", "failed") for trial in summary.get("trials", ()))
    if any(trial["status"] == "running" for trial in trials):
        status = "running"
    elif planned and num_ended >= planned:
        status = "finished"
    else:
        status = "stopped"
    return build_entry(
        folder.name,
        "sweep",
        status,
        min((trial["created"] for trial in trials), default=(folder / "plan.json").stat().st_mtime),
        step=num_ended,
        steps=planned,
        result=best and f"best: {best['run']}, {summary['metric']} {number(best['value'])}",
    )


def _find_task(recipe: Row, folder: Path) -> str | None:
    """Return the labelling task of this folder that a run trains on, under the name that it had then."""
    paths = as_mapping(recipe.get("data")).get("path")
    for path in paths if isinstance(paths, list) else [paths]:
        with suppress(DataError):
            if (
                isinstance(path, str)
                and is_labels(path)
                and (task := TaskLocation.parse(path)).folder.name == folder.name
            ):
                return task.name
    return None


@lru_cache(maxsize=64)
def _read_stage_names(folder: Path, modified: int) -> tuple[str, ...]:
    """Return a pipeline's stage names in order. ``modified`` only serves to invalidate the cache."""
    from fairlead.apps.pipeline.spec import read_pipeline

    try:
        return tuple(stage.name for stage in read_pipeline(folder / "pipeline.yaml", folder=folder).numbered_stages)
    except FairleadError:
        return ()


def summarise_run(run: Path, folder: Path) -> Row:
    """Return the entry of one run for the list of runs in ``folder``."""
    manifest = read_json(run / "manifest.json")
    summary = upgrade_summary(read_json(run / "summary.json"))
    recipe = read_recipe(run)
    # The list is refreshed every two seconds, so it reads only the end of each log.
    rows = map(upgrade_metrics, parse_rows(read_tail(run / "metrics.jsonl", TAIL_BYTES)))
    latest = {name: value for row in rows for name, value in row.items()}
    algorithm = manifest.get("algorithm") or recipe.get("algorithm", "")
    step = latest.get("step") or 0
    if find_process(run):
        status = "running"
    elif summary.get("status"):
        status = _name_status(summary["status"])
    else:
        status = "stopped"
    numbers = {name: value for name in KEY_METRICS if (value := finite(latest.get(name))) is not None}
    verdict = describe_verdict(as_mapping(summary.get("verdict"))) if status == "finished" else None
    if verdict:
        votes = Verdict.from_summary(summary).votes
        verdict["votes"] = votes.text if votes else ""
    latest_result = next((f"{_KEY_METRICS[name]} {number(value)}" for name, value in numbers.items()), None)
    # A run has no manifest until it is ready for its first step.
    created = read_start_time(run) or max((file.stat().st_mtime for file in run.glob("recipe.yaml")), default=0.0)
    seconds = finite(latest.get("seconds"))
    if status == "finished":
        seconds = get_total_seconds(summary) or seconds
    role = "reward" if algorithm == "reward" else "policy"
    return build_entry(
        run.relative_to(folder).as_posix(),
        algorithm,
        status,
        created,
        step=summary.get("steps", step) if status == "finished" else step,
        steps=manifest.get("steps"),
        seconds=seconds,
        numbers=dict(list(numbers.items())[:3]),
        model=role if (run / "model").is_dir() else None,
        model_stage=summary.get("model_stage"),
        source=describe_source(summary),
        best=_describe_best(run, folder) if status == "finished" else None,
        base_model=as_mapping(recipe.get("model")).get("path"),
        task=_find_task(recipe, folder),
        objective=list(map(as_text, as_list(manifest.get("objective")))),
        verdict=verdict,
        offers_votes=status == "finished" and offers_votes(recipe, manifest, summary),
        result=(verdict and verdict["short"]) or latest_result,
    )


def _describe_best(run: Path, folder: Path) -> Row | None:
    """Return the model that a search of the checkpoints has found. It was compared with the start of its own run."""
    if (best := find_best_run(run)) is None:
        return None
    return {
        "name": best.relative_to(folder).as_posix(),
        "verdict": describe_verdict(as_mapping(upgrade_summary(read_json(best / "summary.json")).get("verdict"))),
        "previous_stage": find_previous_stage(best.parent),
    }


def _name_status(stored: str) -> str:
    """A run is stopped whether it was interrupted or killed."""
    return "stopped" if stored == "interrupted" else stored


def read_details(run: Path) -> dict[str, Any]:
    """Return a run's curves, its latest samples, its alarms and its settings. Do not modify the cached result."""
    files = [file for pattern in ("*.json*", "*.yaml", "evaluation/*") for file in run.glob(pattern)]
    return _read_details(run, tuple(map(_identify_version, files)))


def _identify_version(file: Path) -> tuple[int, int, int] | None:
    with suppress(OSError):  # A run replaces its files while it trains.
        status = file.stat()
        return status.st_ino, status.st_size, status.st_mtime_ns
    return None


@lru_cache(maxsize=32)
def _read_details(path: Path, versions: object) -> dict[str, Any]:
    """Read a run as its report does. ``versions`` only serves to invalidate the cache."""
    run = read_run(path)
    last_step = max((finite(row.get("step")) or 0 for row in run.samples), default=0)
    samples = [row for row in run.samples if row.get("step", 0) == last_step][:8]
    prompts = extract_prompts(samples)
    alarms = [
        {
            "step": row.get("step"),
            "alarm": as_text(row.get("alarm")),
            "message": escape_control_characters(as_text(row.get("message"))),
            "title": get_alarm_title(row),
            **get_alarm_details(row),
        }
        for row in run.alarms
    ]
    return {
        "curves": _list_curves(run),
        "samples": [{**row, "prompt": prompts[as_text(row.get("prompt"))]} for row in samples],
        "alarms": list({alarm["alarm"]: alarm["message"] for alarm in alarms}.values()),
        "alarm_events": alarms,
        "evaluation": _compare_evaluations(run),
        "settings": {key: format_setting(value) for key, value in flatten(run.recipe)},
    }


def _compare_evaluations(run: Run) -> Row | None:
    """Return the run's evaluation, next to that of its reference if it has one."""
    before, after = run.before.estimates if run.before else {}, run.estimates
    rows = [
        [name, number(before[name].mean) if name in before else "", f"{number(estimate.mean)} {interval(estimate)}"]
        for name, estimate in after.items()
    ]
    return {"reference": run.before and run.before.name, "rows": rows} if rows else None


def read_log(path: Path) -> str:
    """Return the end of a log file, or an empty string if the file does not exist."""
    return escape_control_characters(
        "\n".join(line.decode("utf-8", "replace").rstrip() for line in read_tail(path, TAIL_BYTES))
    ).rstrip()


def _rank(name: str) -> int:
    return KEY_METRICS.index(name) if name in KEY_METRICS else len(KEY_METRICS)


def _list_curves(run: Run) -> dict[str, list[tuple[float, float]]]:
    names = dict.fromkeys(name for row in run.metrics for name in row if name not in ("step", "seconds", "tokens"))
    curves: dict[str, list[tuple[float, float]]] = {}
    for name in sorted(names, key=_rank):
        if points := run.points(name):
            steps, values = np.array(points).T
            steps, values = downsample(steps, values, MAX_POINTS)
            curves[name] = list(zip(steps.tolist(), values.tolist(), strict=True))

    for name in [each for each in curves if f"{each}_margin" in curves]:  # A band needs the steps of its curve.
        kept = {step for step, _ in curves[name]}
        curves[f"{name}_margin"] = [(step, value) for step, value in run.points(f"{name}_margin") if step in kept]
    return {name: points for name, points in curves.items() if points}

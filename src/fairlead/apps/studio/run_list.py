"""Combines what a run has stored with the job that the studio started for it, which gives the run one status."""

from __future__ import annotations

from pathlib import Path

from fairlead.apps.studio.jobs import Job
from fairlead.apps.studio.runs import build_entry, list_runs, summarise_pipeline, summarise_run
from fairlead.apps.studio.workspace import RUN_JOB, Workspace, is_run
from fairlead.results.diagnostics.runs import Row


def list_entries(workspace: Workspace) -> list[Row]:
    """List the runs of the folder. That includes those which are starting, and those which never got a folder."""
    jobs = workspace.jobs.read_all(RUN_JOB)  # Read first: a job that ends in between has then stored its run.
    entries = {entry["name"]: entry for entry in list_runs(workspace.folder)}
    unborn = {name: _describe_launch(job) for name, job in jobs.items() if name not in entries and _is_launch(job)}
    return [_complete(workspace, entry, jobs.get(name)) for name, entry in (unborn | entries).items()]


def summarise_whole(workspace: Workspace, name: str) -> Row:
    """Return the entry of the run that the user started. Raises RunError if there is none of this name."""
    job = workspace.jobs.read(RUN_JOB, name)
    if job is not None and _is_launch(job) and not is_run(workspace.folder / name):
        return _complete(workspace, _describe_launch(job), job)

    path = workspace.find_run(name)
    entry = summarise_pipeline(path) if (path / "pipeline.yaml").is_file() else summarise_run(path, workspace.folder)
    return _complete(workspace, entry, job)


def _is_launch(job: Job) -> bool:
    """A job that has finished has stored its run. If that is missing, the user has removed it."""
    return "algorithm" in job.request and job.status != "finished"


def _describe_launch(job: Job) -> Row:
    request = job.request
    fields = {"base_model": request.get("model"), "task": request.get("task"), "is_stored": False}
    return build_entry(request["name"], request["algorithm"], "stopped", job.changed, **fields)


def _complete(workspace: Workspace, entry: Row, job: Job | None) -> Row:
    labels = workspace.labels
    name = entry["name"]
    entry = {"is_stored": True, "error": None, **entry, "is_stage": workspace.find_whole_name(name) != name}
    entry["task"] = entry["task"] and labels.find_present_name(entry["task"])
    if "-round-" in name:
        task = next((each for each in labels.read_guidelines() if name in labels.read_note(each, "rounds", [])), None)
        entry |= {"task": task, "is_round": True} if task else {}

    if job is not None and job.is_running:
        entry["job_verb"] = next((command[0] for command in job.request["commands"]), None)
    if job is None or entry["status"] == "running":
        return entry
    if job.is_running:
        # A check or a search of a finished run has nothing to prepare.
        return entry | {"status": "running" if entry["status"] == "finished" else "starting"}
    if job.error and job.changed >= _read_last_start(workspace.folder / name):  # Otherwise, a terminal has taken over.
        entry["error"] = workspace.shorten(job.error)
        entry["status"] = "finished" if entry["status"] == "finished" else "failed"
    return entry


def _read_last_start(run: Path) -> float:
    """Every process that works on a run writes its ID to the lock file."""
    lock = run / ".lock"
    return lock.stat().st_mtime if lock.is_file() else 0.0

"""The owner's routes for runs: their list and pages, starting, stopping and resuming them, and their models."""

from __future__ import annotations

import secrets
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from starlette.responses import HTMLResponse
from starlette.routing import Route

from fairlead.apps.studio import launching
from fairlead.apps.studio.advice import follow_advice, list_advice
from fairlead.apps.studio.dashboard import plan_charts
from fairlead.apps.studio.differences import list_differences, list_input_differences, list_pipeline_differences
from fairlead.apps.studio.exports import FORMATS, Export
from fairlead.apps.studio.jobs import find_process, stop_process
from fairlead.apps.studio.responses import list_examples, list_shared_responses, read_responses
from fairlead.apps.studio.routing import Fields, get, post
from fairlead.apps.studio.run_list import list_entries, summarise_whole
from fairlead.apps.studio.runs import read_details, read_log, summarise_run
from fairlead.apps.studio.workspace import RUN_JOB, Workspace
from fairlead.errors import RunError
from fairlead.results.diagnostics.runs import Row
from fairlead.results.report.run_files import read_recipe
from fairlead.utils.files import move


class RunRoutes:
    def __init__(self, workspace: Workspace) -> None:
        self._workspace = workspace
        self._jobs = workspace.jobs

    def list_routes(self) -> list[Route]:
        workspace = self._workspace
        return [
            get("/api/runs", lambda _: {"folder": str(workspace.folder), "runs": list_entries(workspace)}),
            post("/api/runs", partial(launching.train_on_labels, workspace)),
            post("/api/align", partial(launching.align, workspace)),
            post("/api/estimate", partial(launching.start_estimate, workspace)),
            get("/api/estimate", partial(launching.read_estimate, workspace)),
            get("/api/run", self.read_page),
            get("/api/run/samples", self.read_samples),
            get("/api/run/log", self.read_log),
            post("/api/run/stop", self.stop),
            post("/api/run/resume", self.resume),
            post("/api/run/dismiss", self.dismiss),
            post("/api/run/remove", self.remove),
            post("/api/run/advice", lambda body: {"name": follow_advice(workspace, body["name"], body["key"])}),
            get("/api/run/exports", self.list_exports),
            post("/api/run/export", lambda body: Export(workspace, body["name"], body["format"]).start()),
            get("/api/run/download", lambda query: Export(workspace, query["name"], query["format"]).download()),
            get("/api/compare", self.compare, lists=("name",)),
            get("/report", self.report, lists=("name",)),
        ]

    def _read_whole(self, fields: Fields) -> Row:
        return summarise_whole(self._workspace, self._workspace.find_whole_name(fields["name"]))

    def _read_run(self, name: str) -> Row:
        path = self._workspace.find_run(name)
        return summarise_run(path, self._workspace.folder) | read_details(path)

    def read_page(self, query: Fields) -> dict[str, Any]:
        """Return the `run` that the user started, and the part of it that is `shown`: itself or one of its stages."""
        run = self._read_whole(query)
        run["free_name"] = self._workspace.pick_name(run["name"])
        name = query["name"] if query["name"] != run["name"] else run.get("opens", run["is_stored"] and run["name"])
        if not name:
            return {"run": run, "shown": None, "charts": plan_charts([]), "examples": [], "advice": {}}

        shown = self._read_run(name)
        path = self._workspace.folder / name
        advice = {key: {"title": each.title, "changes": each.changes} for key, each in list_advice(path).items()}
        charts = plan_charts([shown["curves"]])
        return {"run": run, "shown": shown, "charts": charts, "examples": list_examples(path), "advice": advice}

    def read_samples(self, query: Fields) -> dict[str, Any]:
        step = int(query["step"]) if "step" in query else None
        return read_responses(self._workspace.find_run(query["name"]), query.get("source"), step)

    def read_log(self, query: Fields) -> dict[str, str]:
        """Return the end of a run's log. Before it has one, that is the output of its job."""
        whole = self._read_whole(query)
        text = read_log(self._workspace.find_run(query["name"]) / "train.log") if whole["is_stored"] else ""
        job = self._jobs.read(RUN_JOB, whole["name"])
        return {"text": text or (read_log(job.log) if job else "")}

    def stop(self, body: Fields) -> None:
        name = self._read_whole(body)["name"]
        if pid := find_process(path := self._workspace.folder / name):
            stop_process(path, pid)
        else:
            self._jobs.stop(RUN_JOB, name)

    def resume(self, body: Fields) -> None:
        """Continue a run with all its stages. One that has stored nothing is started again."""
        with self._jobs.lock:
            run = self._read_whole(body)
            name = run["name"]
            if run["status"] in ("starting", "running", "finished"):
                raise RunError(f"{name} is already {run['status']}", hint="reload the page to see its state")

            job = self._jobs.read(RUN_JOB, name)
            request = job.request if job else {}
            about = {key: request[key] for key in ("algorithm", "model", "task") if key in request}
            # A run that fails before its first step removes its folder, so the first command may be needed again.
            first = request.get("first", request.get("commands", []))
            commands = [["resume", str(self._workspace.folder / name)]] if run["is_stored"] else first
            directory = Path(request.get("directory", "."))
            self._jobs.start(
                RUN_JOB, name, commands, directory=directory if directory.is_dir() else None, first=first, **about
            )

    def dismiss(self, body: Fields) -> None:
        """Forget the error of a run's last job. A run that has stored nothing leaves the list."""
        with self._jobs.lock:
            if not self._jobs.is_running(RUN_JOB, body["name"]):
                self._jobs.forget(RUN_JOB, body["name"])

    def remove(self, body: Fields) -> None:
        """Take a failed run off the list, and free its name. Its folder is kept in `.studio/removed/`."""
        with self._jobs.lock:
            run = self._read_whole(body)
            if run["status"] != "failed":
                raise RunError(f"{run['name']} has not failed", hint="reload the page to see its state")
            if run["is_stored"]:
                folder = self._workspace.find_run(run["name"])
                target = self._workspace.private_folder / "removed" / f"{folder.name}-{secrets.token_hex(4)}"
                target.parent.mkdir(parents=True, exist_ok=True)
                move(folder, target)
            self._jobs.forget(RUN_JOB, run["name"])

    def list_exports(self, query: Fields) -> dict[str, Any]:
        return {format: Export(self._workspace, query["name"], format).describe() for format in FORMATS}

    def compare(self, query: Fields) -> dict[str, Any]:
        if not (names := query["name"]):
            raise RunError("there are no runs to compare", hint="select them on the Runs page")
        runs = [self._read_run(name) for name in names]
        paths = [self._workspace.folder / name for name in names]
        writers = [path for path, run in zip(paths, runs, strict=True) if run["algorithm"] != "reward"]
        if any((path / "pipeline.yaml").is_file() for path in paths):
            settings = list_pipeline_differences(paths)
        else:
            settings = list_differences([read_recipe(path) for path in paths])
        return {
            "runs": runs,
            "charts": plan_charts([run["curves"] for run in runs]),
            "writers": [path.relative_to(self._workspace.folder).as_posix() for path in writers],
            "responses": list_shared_responses(writers) if writers else [],
            "differences": settings + list_input_differences(paths),
        }

    def report(self, query: Fields) -> HTMLResponse:
        from fairlead.results.report import build_report

        paths = [self._workspace.find_run(name) for name in query["name"]]
        with TemporaryDirectory() as folder:
            build_report(paths, out := Path(folder, "report.html"), studio_url="/#/runs")
            return HTMLResponse(out.read_text("utf-8"))

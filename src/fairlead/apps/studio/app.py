"""The studio's HTTP routes. The page is static and fetches its data from the JSON API under `/api/`."""

from __future__ import annotations

import json
import os
import time
from collections.abc import AsyncIterator, Generator, Iterable, Sequence
from importlib import resources
from pathlib import Path
from typing import Any

from starlette.applications import Starlette
from starlette.concurrency import run_in_threadpool
from starlette.requests import Request
from starlette.responses import FileResponse, HTMLResponse, JSONResponse, Response, StreamingResponse
from starlette.routing import Mount, Route
from starlette.staticfiles import StaticFiles

from fairlead.apps.studio import runs
from fairlead.apps.studio.accounts import Accounts
from fairlead.apps.studio.auth import AuthMiddleware
from fairlead.apps.studio.chat import ChatWorker
from fairlead.apps.studio.dashboard import plan_charts
from fairlead.apps.studio.markup import render_markdown
from fairlead.apps.studio.processes import stop
from fairlead.apps.studio.request_size import RequestSizeMiddleware
from fairlead.apps.studio.responses import read_responses
from fairlead.apps.studio.task_routes import TaskRoutes, get_person
from fairlead.apps.studio.uploads import MAX_UPLOAD_BYTES, SUFFIXES
from fairlead.apps.studio.vote_routes import VoteRoutes
from fairlead.apps.studio.workspace import Workspace
from fairlead.config.files import parse_override
from fairlead.data.comparisons import build_answer
from fairlead.errors import FairleadError, RunError
from fairlead.utils import system

STATIC = Path(__file__).with_name("static")
PIPELINE = "pipeline.yaml"


def create_app(folder: Path, token: str, hosts: Sequence[str], *, device: str = "auto") -> Starlette:
    """Create the studio's ASGI app for a folder of runs. Labels are stored in its `labels/` subfolder.

    ``hosts`` lists the accepted values of the Host header. If it is empty, any host is accepted.
    """
    people = Accounts(folder / ".studio" / "people.json", token)
    workspace = Workspace(folder)
    studio = _Studio(workspace, device, people)
    routes = [
        Route("/", studio.page),
        Route("/style.css", studio.style),
        Route("/static/plotly.min.js", studio.plotly),
        Route("/api/me", studio.me),
        Route("/api/people", studio.list_people),
        Route("/api/people", studio.change_people, methods=["POST"]),
        Route("/api/runs", studio.list_runs),
        Route("/api/runs", studio.train, methods=["POST"]),
        Route("/api/align", studio.align, methods=["POST"]),
        Route("/api/run", studio.get_run),
        Route("/api/run/samples", studio.get_samples),
        Route("/api/run/log", studio.get_log),
        Route("/api/run/stop", studio.stop, methods=["POST"]),
        Route("/api/run/resume", studio.resume, methods=["POST"]),
        Route("/api/dashboard", studio.dashboard),
        Route("/report", studio.report),
        *TaskRoutes(workspace).list_routes(),
        *VoteRoutes(workspace.commands, studio.find_run).list_routes(),
        Route("/api/answer", studio.respond, methods=["POST"]),
        Route("/api/markdown", studio.markdown, methods=["POST"]),
        Route("/api/prefer", studio.prefer, methods=["POST"]),
        Mount("/static", StaticFiles(directory=STATIC)),
    ]
    app = Starlette(routes=routes)
    for error_type in (FairleadError, ValueError, KeyError):
        app.add_exception_handler(error_type, _report_error)
    app.add_middleware(AuthMiddleware, token=token, hosts=hosts, people=people)
    app.add_middleware(RequestSizeMiddleware)
    return app


async def _report_error(_: Request, error: Exception) -> JSONResponse:
    message = str(error) if isinstance(error, FairleadError) else f"the request is malformed: {error!r}"
    return JSONResponse({"error": message}, 400)


class _Studio:
    def __init__(self, workspace: Workspace, device: str, people: Accounts) -> None:
        self._workspace = workspace
        self._chat = ChatWorker(device)
        self._folder = workspace.folder
        self._commands = workspace.commands
        self.labels = workspace.labels
        self._people = people
        self._launched: dict[str, dict[str, Any]] = {}
        """List entries that represent runs started from the page until they have created their directories."""

    async def page(self, _: Request) -> HTMLResponse:
        return HTMLResponse((STATIC / "page.html").read_text("utf-8"))

    async def style(self, _: Request) -> Response:
        base = resources.files("fairlead.results.report").joinpath("style.css").read_text("utf-8")
        return Response(base + (STATIC / "studio.css").read_text("utf-8"), media_type="text/css")

    async def plotly(self, _: Request) -> FileResponse:
        """Serve the chart library from the installed package, so that the studio works offline."""
        script = resources.files("plotly") / "package_data" / "plotly.min.js"
        return FileResponse(str(script), media_type="text/javascript", headers={"Cache-Control": "max-age=86400"})

    # --- accounts ---

    async def me(self, request: Request) -> JSONResponse:
        """Return the name of the signed-in labeller (null for the owner) and the limits on uploads."""
        uploads = {"max_bytes": MAX_UPLOAD_BYTES, "suffixes": SUFFIXES}
        return JSONResponse({"name": request.scope["person"], "uploads": uploads})

    async def list_people(self, _: Request) -> JSONResponse:
        return JSONResponse(self._people.names())

    async def change_people(self, request: Request) -> JSONResponse:
        """Create or update an account if the request has a password, and remove the account otherwise."""
        body = await request.json()
        if body.get("password"):
            await run_in_threadpool(self._people.let_in, body["name"], body["password"])
        else:
            self._people.shut_out(body["name"])
        return JSONResponse(self._people.names())

    # --- runs ---

    def find_run(self, name: str, *, file: str = "recipe.yaml") -> Path:
        """Return the directory of a run in the folder. Symlinks are followed, since runs may be on another disk."""
        run = Path(os.path.normpath(self._folder / name))
        if self._folder not in run.parents or not (run / file).is_file():
            raise RunError(f"there is no run named {name!r} in {self._folder}", hint="choose one on the Runs page")
        return run

    def _find_resumable(self, name: str) -> tuple[Path, list[str]]:
        """Return the directory of a run or pipeline, and the command-line arguments that resume it."""
        is_pipeline = (self._folder / name / PIPELINE).is_file()
        path = self.find_run(name, file=PIPELINE) if is_pipeline else self.find_run(name)
        return path, ["resume", str(path)]

    async def list_runs(self, _: Request) -> JSONResponse:
        running, failed = self._commands.states()
        entries = {entry["name"]: entry for entry in await run_in_threadpool(runs.list_runs, self._folder)}
        starting = []
        for name in running & self._launched.keys():
            if name not in entries or entries[name]["status"] == "not started":
                entries.pop(name, None)
                starting.append(self._launched[name])
        self._name_tasks(entries.values())
        return JSONResponse({"folder": str(self._folder), "runs": [*starting, *entries.values()], "failed": failed})

    def _name_tasks(self, entries: Iterable[dict[str, Any]]) -> None:
        """Give the labelling task of each run its present name."""
        for entry in entries:
            entry["task"] = entry["task"] and self.labels.find_present_name(entry["task"])

    async def get_run(self, request: Request) -> JSONResponse:
        return JSONResponse(await run_in_threadpool(runs.read_details, self.find_run(request.query_params["name"])))

    def dashboard(self, request: Request) -> JSONResponse:
        """Return one or more runs together with the charts in which they are drawn."""
        paths = [self.find_run(name) for name in request.query_params.getlist("name")]
        entries = [runs.summarise_run(path, self._folder) | runs.read_details(path) for path in paths]
        self._name_tasks(entries)
        for entry in entries:
            entry["stages"] = runs.list_pipeline_runs(self._folder / entry["name"].partition("/")[0])
        return JSONResponse({"runs": entries, "charts": plan_charts([entry["curves"] for entry in entries])})

    def get_samples(self, request: Request) -> JSONResponse:
        query = request.query_params
        step = int(query["step"]) if "step" in query else None
        return JSONResponse(read_responses(self.find_run(query["name"]), query.get("source"), step))

    def get_log(self, request: Request) -> JSONResponse:
        return JSONResponse({"text": runs.read_log(self.find_run(request.query_params["name"]) / "train.log")})

    async def stop(self, request: Request) -> JSONResponse:
        stop(self._find_resumable((await request.json())["name"])[0])
        return JSONResponse({})

    async def resume(self, request: Request) -> JSONResponse:
        run, arguments = self._find_resumable((await request.json())["name"])
        return JSONResponse({"process": self._commands.begin(run.name, arguments).pid})

    async def report(self, request: Request) -> HTMLResponse:
        from fairlead.results.report import build_report

        paths = [self.find_run(name) for name in request.query_params.getlist("name")]
        out = self._folder / ".studio" / "report.html"
        await run_in_threadpool(build_report, paths, out, studio_url="/#/runs")
        return HTMLResponse(out.read_text("utf-8"))

    async def train(self, request: Request) -> JSONResponse:
        """Return the command that trains on a task's labels, and run it if the request sets ``start``."""
        body = await request.json()
        name, arguments = self._workspace.build_train_command(body)
        result: dict[str, Any] = {"command": system.join_command(["fairlead", *arguments])}
        if body.get("start"):
            result["process"] = self._commands.begin(name, arguments).pid
            entry = runs.build_entry(name, body["stage"], "starting", time.time(), base_model=body["model"])
            self._launched[name] = entry
        return JSONResponse(result)

    async def align(self, request: Request) -> JSONResponse:
        """Return the plan for a model and a file, and run it if the request sets ``start``."""
        from fairlead.apps.align.run import plan_alignment
        from fairlead.apps.align.show import describe_plan

        body = await request.json()
        arguments = self._workspace.build_align_arguments(body)
        plan = await run_in_threadpool(plan_alignment, dict(map(parse_override, arguments)))
        name = plan["name"]
        result = describe_plan(plan) | {"name": name, "command": system.join_command(["fairlead", "align", *arguments])}
        if body.get("start"):
            result["process"] = self._commands.begin(name, ["align", *arguments]).pid
            self._launched[name] = runs.build_entry(name, "pipeline", "starting", time.time(), base_model=body["model"])
        return JSONResponse(result)

    # --- chat ---

    async def respond(self, request: Request) -> StreamingResponse:
        body = await request.json()
        models = [self._workspace.resolve_model(name) for name in body["models"]]
        reward = self._workspace.resolve_model(body.get("reward") or "")
        events = encode_server_sent_events(self._chat.answer(models, body["turns"], body.get("settings") or {}, reward))
        return StreamingResponse(events, media_type="text/event-stream", headers={"Cache-Control": "no-store"})

    async def markdown(self, request: Request) -> JSONResponse:
        return JSONResponse([render_markdown(text) for text in (await request.json())["texts"]])

    async def prefer(self, request: Request) -> JSONResponse:
        """Store the choice between two chat responses as a label of the task `chat`."""
        body = await request.json()
        responses = [build_answer(row["text"], row.get("finished"), model=row["model"]) for row in body["answers"]]
        task = self.labels.find_present_name("chat") or "chat"
        if self.labels.read_note(task, "is_deleted", False):
            self.labels.write_note(task, "is_deleted", False)
        self.labels.begin(task, "Responses to your own messages on the Chat page.")
        self.labels.add(task, [(body["turns"], responses)])
        item, order = self.labels.find(task, body["turns"], [response["text"] for response in responses])
        self.labels.vote(item, get_person(request, body), body["choice"], order)
        return JSONResponse({})


async def encode_server_sent_events(events: Generator[dict[str, Any]]) -> AsyncIterator[str]:
    """Encode events as server-sent events, and close the generator when the browser disconnects."""
    try:
        while (event := await run_in_threadpool(next, events, None)) is not None:
            yield f"data: {json.dumps(event)}\n\n"
    finally:
        events.close()

"""The studio's web app. The page is static and fetches its data from the JSON API under `/api/`."""

from __future__ import annotations

import sqlite3
from collections.abc import Callable, Sequence
from importlib import resources
from pathlib import Path

from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import FileResponse, HTMLResponse, JSONResponse, Response
from starlette.routing import Mount, Route
from starlette.staticfiles import StaticFiles

from fairlead.apps.studio.accounts import Accounts
from fairlead.apps.studio.auth import AuthMiddleware
from fairlead.apps.studio.conversations import Conversations
from fairlead.apps.studio.label_routes import LabelRoutes
from fairlead.apps.studio.labels import Labels
from fairlead.apps.studio.request_size import RequestSizeMiddleware
from fairlead.apps.studio.routing import Fields, get, post
from fairlead.apps.studio.run_routes import RunRoutes
from fairlead.apps.studio.task_routes import TaskRoutes
from fairlead.apps.studio.uploads import MAX_UPLOAD_BYTES, SUFFIXES
from fairlead.apps.studio.vote_routes import VoteRoutes
from fairlead.apps.studio.workspace import Workspace
from fairlead.errors import ConfigError, DataError, FairleadError

STATIC = Path(__file__).with_name("static")


def create_app(folder: Path, token: str, hosts: Sequence[str], *, device: str = "auto") -> Starlette:
    """Create the studio's ASGI app for a folder of runs. Labels are stored in its `labels/` subfolder.

    ``hosts`` lists the accepted values of the Host header. If it is empty, any host is accepted.
    """
    workspace = Workspace(folder)
    people = Accounts(workspace.private_folder / "people.json", token)
    uploads = {"max_bytes": MAX_UPLOAD_BYTES, "suffixes": SUFFIXES}
    routes = [
        get("/", lambda _: HTMLResponse((STATIC / "page.html").read_text("utf-8"))),
        get("/style.css", _serve_style),
        get("/static/plotly.min.js", _serve_plotly),
        get("/api/me", lambda query: {"name": query["account"], "uploads": uploads}),
        *_list_account_routes(people, workspace.labels),
        *RunRoutes(workspace).list_routes(),
        *LabelRoutes(workspace, people).list_routes(),
        *TaskRoutes(workspace).list_routes(),
        *VoteRoutes(workspace).list_routes(),
        *Conversations(workspace, people, device).list_routes(),
        Mount("/static", StaticFiles(directory=STATIC)),
    ]

    async def report_error(_: Request, error: Exception) -> JSONResponse:
        """With `is_about_data`, the page points to its lists of columns."""
        message = str(error) if isinstance(error, FairleadError) else f"the request is malformed: {error!r}"
        return JSONResponse({"error": workspace.shorten(message), "is_about_data": isinstance(error, DataError)}, 400)

    app = Starlette(routes=routes)
    for error_type in (FairleadError, ValueError, KeyError):
        app.add_exception_handler(error_type, report_error)
    app.add_exception_handler(sqlite3.DatabaseError, _report_database_error)
    app.add_middleware(AuthMiddleware, token=token, hosts=hosts, people=people)
    app.add_middleware(RequestSizeMiddleware)
    return app


async def _report_database_error(_: Request, error: Exception) -> JSONResponse:
    hint = "check that the studio's disk has room, that its folder is writable and that the file is complete"
    return JSONResponse({"error": f"the label database cannot be used: {error}\nhint: {hint}"}, 503)


def _serve_style(_: Fields) -> Response:
    base = resources.files("fairlead.results.report").joinpath("style.css").read_text("utf-8")
    return Response(base + (STATIC / "studio.css").read_text("utf-8"), media_type="text/css")


def _serve_plotly(_: Fields) -> FileResponse:
    """Serve the chart library from the installed package, so that the studio works offline."""
    script = resources.files("plotly") / "package_data" / "plotly.min.js"
    return FileResponse(str(script), media_type="text/javascript", headers={"Cache-Control": "max-age=86400"})


def _list_account_routes(people: Accounts, labels: Labels) -> list[Route]:
    """Each of these routes returns the names of the accounts."""

    def change(path: str, apply: Callable[[Fields], None]) -> Route:
        return post(path, lambda body: apply(body) or people.names())

    def add(body: Fields) -> None:
        name = body["name"].strip()
        if labels.has_labelled(name) and name not in people.names() and not body.get("is_returning"):
            raise ConfigError(
                f"someone has already labelled as {name}, and this account could change their labels",
                hint="use another name, or confirm that it is the same person",
            )
        people.add(name, body["password"])

    return [
        get("/api/people", lambda _: people.names()),
        change("/api/people", add),
        change("/api/people/password", lambda body: people.change_password(body["name"], body["password"])),
        change("/api/people/remove", lambda body: people.remove(body["name"])),
    ]

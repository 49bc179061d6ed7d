"""The studio's routes for labelling tasks: their comparisons, their labels and their rounds of training."""

from __future__ import annotations

import json
import random
from collections.abc import Mapping
from dataclasses import asdict
from pathlib import Path
from typing import Any
from urllib.parse import quote

from starlette.concurrency import run_in_threadpool
from starlette.requests import Request
from starlette.responses import JSONResponse, Response
from starlette.routing import Route

from fairlead.apps.studio import outcome, rounds, sampling
from fairlead.apps.studio.accounts import validate_name
from fairlead.apps.studio.markup import render_markdown
from fairlead.apps.studio.uploads import save_upload
from fairlead.apps.studio.workspace import Workspace
from fairlead.data.comparisons import build_answer, read_items
from fairlead.data.filters import detect_record_type
from fairlead.data.sources.labels import FILE, iter_pairs, iter_written_responses
from fairlead.errors import ConfigError, DataError
from fairlead.images.markers import hide_markers
from fairlead.images.store import SENT_SIZE, list_thumbnails
from fairlead.results.diagnostics.outcome import read_verdict
from fairlead.types import Prompt
from fairlead.utils import system


class TaskRoutes:
    def __init__(self, workspace: Workspace) -> None:
        self._workspace = workspace
        self.labels = workspace.labels
        self._commands = workspace.commands
        self._rng = random.Random()
        sampling.resume_jobs(self._commands, self.labels)

    def list_routes(self) -> list[Route]:
        return [
            Route("/api/tasks", self.list_tasks),
            Route("/api/tasks", self.create_task, methods=["POST"]),
            Route("/api/upload", self.upload, methods=["POST"]),
            Route("/api/order", self.order, methods=["POST"]),
            Route("/api/next", self.next, methods=["POST"]),
            Route("/api/vote", self.vote, methods=["POST"]),
            Route("/api/undo", self.undo, methods=["POST"]),
            Route("/api/history", self.history),
            Route("/api/quality", self.quality),
            Route("/api/export", self.export, methods=["POST"]),
            Route("/api/backup", self.backup),
            Route("/api/download", self.download),
            Route("/api/task/rename", self.rename, methods=["POST"]),
            Route("/api/task/delete", self.delete, methods=["POST"]),
            Route("/api/task/restore", self.restore, methods=["POST"]),
            Route("/api/round", self.start_round, methods=["POST"]),
            Route("/api/wins", self.list_wins),
        ]

    async def list_tasks(self, request: Request) -> JSONResponse:
        person = request.scope["person"] or request.query_params.get("person", "")
        running, failed = self._commands.states()
        tasks = await run_in_threadpool(self.labels.tasks, person)
        wants_deleted = "deleted" in request.query_params and not request.scope["person"]
        tasks = [task for task in tasks if self.labels.read_note(task["name"], "is_deleted", False) == wants_deleted]
        for task in tasks:
            task["identical"] = len(self.labels.read_note(task["name"], "identical", []))
            task["start"] = None if request.scope["person"] else self.labels.read_note(task["name"], "start", None)
            job = sampling.get_job_name(task["name"])
            task |= {"is_busy": job in running, "problem": failed.get(job)}
        return JSONResponse(tasks)

    async def create_task(self, request: Request) -> JSONResponse:
        """Create a task or extend one, with comparisons from a file or with new responses to a file's prompts."""
        body = await request.json()
        name = body["name"].strip()
        source = (body.get("file") or "").strip()
        models = _split_names(body.get("models"))
        if models and not source:
            raise ConfigError("the models have no prompts to respond to", hint="upload a file or enter its path")
        if len(set(models)) != len(models) or len(models) > 2:
            raise ConfigError(f"expected one or two different models, got {', '.join(models)}")
        items = await run_in_threadpool(_read_comparisons, source) if source and not models else []
        self.labels.begin(name, body.get("guidelines"))
        num_added, num_ignored = await run_in_threadpool(self.labels.add, name, items)
        if models:
            paths = {model: self._workspace.resolve_model(model) for model in models}
            settings = system.split_command(body.get("settings") or "")
            sampling.sample(
                self._commands, self.labels, name, paths, source, settings, folder=self._workspace.samples_folder
            )
            self.labels.write_note(name, "generation", [source, settings])
            self.labels.write_note(name, "start", self.labels.read_note(name, "start", models[0]))
        return JSONResponse({"new": num_added, "old": num_ignored, "is_busy": bool(models)})

    async def upload(self, request: Request) -> JSONResponse:
        """Store the request's body as a data file, and return the path to pass to `create_task`."""
        path = await save_upload(
            self._workspace.labels_folder / "uploads", request.query_params["name"], request.stream()
        )
        return JSONResponse({"file": str(path)})

    async def order(self, request: Request) -> JSONResponse:
        """Order a task by the disagreement of reward models, or randomly if the request names none."""
        body = await request.json()
        rewards = {name: self._workspace.resolve_model(name) for name in _split_names(body.get("rewards"))}
        if rewards:
            sampling.put_disputed_first(
                self._commands, self.labels, body["task"], rewards, folder=self._workspace.samples_folder
            )
        else:
            self.labels.put_first(body["task"], {})
        return JSONResponse({"is_busy": bool(rewards)})

    async def next(self, request: Request) -> JSONResponse:
        body = await request.json()
        item = self.labels.next(body["task"], get_person(request, body), self._rng)
        return JSONResponse(None if item is None else present_item(asdict(item)))

    async def vote(self, request: Request) -> JSONResponse:
        """Store a label and return the next comparison. With ``replace``, the person's earlier label is withdrawn."""
        body = await request.json()
        self.labels.vote(
            body["item"],
            get_person(request, body),
            body["choice"],
            body["order"],
            edited=body.get("edited"),
            reason=body.get("reason"),
            seconds=body.get("seconds"),
            replace=bool(body.get("replace")),
        )
        return await self.next(request)

    async def undo(self, request: Request) -> JSONResponse:
        body = await request.json()
        return JSONResponse({"item": self.labels.undo(body["task"], get_person(request, body))})

    def history(self, request: Request) -> JSONResponse:
        query = request.query_params
        person = get_person(request, query)
        offset = int(query.get("offset", 0))
        total, items = self.labels.list_history(query["task"], person, only_skipped="skipped" in query, offset=offset)
        return JSONResponse({"total": total, "items": [present_item(item) for item in items]})

    def quality(self, request: Request) -> JSONResponse:
        return JSONResponse(outcome.measure_quality(self.labels, request.query_params["task"]))

    async def export(self, request: Request) -> JSONResponse:
        task = (await request.json())["task"]
        counts = await run_in_threadpool(outcome.export, self.labels, task, self._workspace.labels_folder)
        files = {name: count for name, count in counts.items() if count}
        return JSONResponse({"folder": str(self._workspace.labels_folder), "files": files})

    def backup(self, _: Request) -> Response:
        headers = {"Content-Disposition": f'attachment; filename="{FILE.name}"', "Cache-Control": "no-store"}
        return Response(self.labels.serialize(), media_type="application/vnd.sqlite3", headers=headers)

    def download(self, request: Request) -> Response:
        """Return a task's preferences, or with ``written`` the responses that labellers wrote, as a JSONL file."""
        task = request.query_params["task"]
        is_written = "written" in request.query_params
        rows = (iter_written_responses if is_written else iter_pairs)(self.labels.votes(task))
        name = quote(f"{task}-demonstrations.jsonl" if is_written else f"{task}.jsonl")
        headers = {"Content-Disposition": f"attachment; filename*=UTF-8''{name}", "Cache-Control": "no-store"}
        content = "".join(json.dumps(row, ensure_ascii=False) + "\n" for row in rows)
        return Response(content, media_type="application/x-ndjson", headers=headers)

    async def rename(self, request: Request) -> JSONResponse:
        body = await request.json()
        self._require_idle(body["task"])
        self.labels.rename(body["task"], body["name"].strip())
        return JSONResponse({})

    async def delete(self, request: Request) -> JSONResponse:
        task = (await request.json())["task"]
        self._require_idle(task)
        self.labels.write_note(task, "is_deleted", True)
        return JSONResponse({})

    async def restore(self, request: Request) -> JSONResponse:
        self.labels.write_note((await request.json())["task"], "is_deleted", False)
        return JSONResponse({})

    def _require_idle(self, task: str) -> None:
        if sampling.get_job_name(task) in self._commands.states()[0]:
            raise ConfigError(f"{task} is still training or generating responses", hint="wait for that to finish")

    async def start_round(self, request: Request) -> JSONResponse:
        body = await request.json()
        task = body["task"]
        settings = body.get("settings") or ""
        self._require_idle(task)
        start = (body.get("model") or self.labels.read_note(task, "start", "")).strip()
        return JSONResponse(
            {"run": await run_in_threadpool(rounds.start_round, self._workspace, task, start, settings)}
        )

    def list_wins(self, request: Request) -> JSONResponse:
        def get_age(model: str) -> float:
            recipe = Path(self._workspace.resolve_model(model), "recipe.yaml")
            return recipe.stat().st_mtime if recipe.is_file() else 0.0

        wins = rounds.measure_win_rates(self.labels, request.query_params["task"], get_age)
        for comparison in wins:
            verdict = read_verdict(self._workspace.resolve_model(comparison["new"]))
            if not verdict.is_usable:
                comparison |= {"result": verdict.title, "cause": verdict.cause}
        return JSONResponse(wins)


def _read_comparisons(source: str) -> list[Any]:
    try:
        return list(read_items(source))
    except DataError as error:
        if not Path(source).is_file() or detect_record_type(source) is not Prompt:
            raise
        raise DataError(
            f"{source} has prompts, but no responses to compare",
            hint="name one or two models that generate them, or add the columns response_a and response_b",
        ) from error


def get_person(request: Request, fields: Mapping[str, Any]) -> str:
    """Return the labeller's name. Only the owner can choose a name; everyone else uses that of their account."""
    return request.scope["person"] or validate_name(fields.get("person"))


def _split_names(names: str | None) -> list[str]:
    return [name.strip() for name in (names or "").split(",") if name.strip()]


def present_item(item: dict[str, Any]) -> dict[str, Any]:
    """Add a comparison's rendered Markdown, and remove the model names, which would bias the labeller."""
    prompt = item["prompt"]
    turns = [prompt] if isinstance(prompt, str) else [turn.get("content") or "" for turn in prompt]
    responses = [build_answer(response["text"], response.get("finished")) for response in item["answers"]]
    html = {
        "prompt": [render_markdown(hide_markers(turn)) for turn in turns],
        "answers": [render_markdown(response["text"]) for response in responses],
    }
    images = [list_thumbnails(turn, SENT_SIZE) for turn in turns]
    if any(images):
        item = item | {"images": images}
    return item | {"answers": responses, "html": html}

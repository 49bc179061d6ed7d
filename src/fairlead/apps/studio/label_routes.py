"""The routes that labellers use: their tasks, the next comparison, drafts, votes, undos and their history."""

from __future__ import annotations

import json
import random
from collections.abc import Mapping
from typing import Any

from starlette.routing import Route

from fairlead.apps.studio import task_jobs
from fairlead.apps.studio.accounts import Accounts, validate_name
from fairlead.apps.studio.agreement import measure_quality
from fairlead.apps.studio.drafts import Draft, get_slot
from fairlead.apps.studio.markup import render_markdown, show_exactly
from fairlead.apps.studio.rounds import collect_rounds
from fairlead.apps.studio.routing import Fields, get, post
from fairlead.apps.studio.run_list import summarise_whole
from fairlead.apps.studio.workspace import Workspace, is_run
from fairlead.data.reading.comparisons import build_answer
from fairlead.data.sources.labels import NEWEST, Kind
from fairlead.errors import ConfigError
from fairlead.images.markers import hide_markers
from fairlead.images.store import SENT_SIZE, list_thumbnails


class LabelRoutes:
    def __init__(self, workspace: Workspace, accounts: Accounts) -> None:
        self._accounts = accounts
        self._workspace = workspace
        self._labels = workspace.labels
        self._rng = random.Random()

    def list_routes(self) -> list[Route]:
        return [
            get("/api/tasks", self.list_tasks),
            get("/api/task", lambda query: self._describe(self._find(query), query)),
            post("/api/next", self.next),
            post("/api/vote", self.vote),
            post("/api/draft", self.save_draft),
            post("/api/rewrite", self.rewrite),
            post("/api/undo", self.undo),
            post("/api/redo", self.redo),
            get("/api/history", self.history),
            get("/api/quality", self.quality),
        ]

    def _find(self, fields: Fields) -> str:
        return self._labels.find_task(fields["task"])

    def list_tasks(self, query: Fields) -> list[dict[str, Any]]:
        wants_deleted = "deleted" in query and not query["account"]
        tasks = self._labels.read_guidelines()
        listed = [task for task in tasks if self._labels.read_note(task, "is_deleted", False) == wants_deleted]
        return [self._describe(task, query) for task in listed]

    def _describe(self, task: str, query: Fields) -> dict[str, Any]:
        workspace = self._workspace
        job = task_jobs.describe(workspace, task)
        errors = collect_rounds(workspace, task)
        awaited = [name for name in self._labels.read_note(task, "awaited", {}) if is_run(workspace.folder / name)]
        runs = [summarise_whole(workspace, name) for name in awaited]
        dismissed = self._labels.read_note(task, "dismissed", [])
        runs = [run for run in runs if run["name"] not in dismissed or run["status"] in ("starting", "running")]
        runs = [run | {"error": errors.get(run["name"], run["error"])} for run in runs]
        person = query["account"] or query.get("person", "").strip()
        description = {
            "name": task,
            "guidelines": self._labels.read_guidelines().get(task, ""),
            **self._labels.count(task, person),
            "revision": self._labels.read_revision(task),  # A correction changes no count, but the page must notice it.
            "can_redo": self._labels.can_redo(task, person),
            "identical": len(self._labels.read_note(task, "identical", [])),
            "is_busy": any(each and each["status"] in ("starting", "running") for each in (job, *runs)),
        }
        if query["account"]:  # Errors and models are the owner's business, and they contain the server's paths.
            return description
        start = self._labels.read_note(task, "start", None)
        return description | {"problem": job and job["error"], "job": job, "awaited": runs, "start": start}

    def next(self, body: Fields) -> dict[str, Any] | None:
        item = self._labels.next(self._find(body), get_person(body), self._rng, body.get("round") or None)
        return item and present_item(item)

    def vote(self, body: Fields) -> dict[str, Any] | None:
        """Store an answer and return the next comparison. `kind` is that of the comparison which was shown."""
        self._labels.vote(
            body["task"],
            body["item"],
            get_author(body, self._accounts),
            body["choice"],
            body["order"],
            kind=Kind(body.get("kind", Kind.LABEL)),
            edited=body.get("edited"),
            reason=body.get("reason"),
            seconds=None if body.get("seconds") is None else float(body["seconds"]),
            token=body.get("token"),
        )
        return self.next(body)

    def save_draft(self, body: Fields) -> None:
        slot = get_slot(Kind(body["kind"]), body.get("repeat"))
        draft = Draft(body["item"], slot, body["order"], body.get("edited"), body.get("reason"))
        self._labels.save_draft(body["task"], get_author(body, self._accounts), draft)

    def rewrite(self, body: Fields) -> None:
        person = get_author(body, self._accounts)
        self._labels.rewrite(body["task"], body["item"], person, body["repeat"], body.get("edited") or None)

    def redo(self, body: Fields) -> dict[str, Any] | None:
        self._labels.redo(body["task"], get_author(body, self._accounts))
        return self.next(body)

    def undo(self, body: Fields) -> dict[str, Any]:
        if (item := self._labels.undo(body["task"], get_author(body, self._accounts), body.get("token"))) is None:
            raise ConfigError("you have no label to undo")
        return present_item(item)

    def history(self, query: Fields) -> dict[str, Any]:
        total, items = self._labels.list_history(
            self._find(query),
            get_person(query),
            only_skipped="skipped" in query,
            before=int(query.get("before", NEWEST)),
        )
        return {"total": total, "items": [present_item(item) for item in items]}

    def quality(self, query: Fields) -> dict[str, Any]:
        task = self._find(query)
        return measure_quality(self._labels.read_labels(task), self._labels.read_comparisons(task))


def get_person(fields: Fields) -> str:
    """Return the labeller's name. Only the owner can choose a name; everyone else uses that of their account."""
    return fields["account"] or validate_name(fields.get("person"))


def get_author(fields: Fields, accounts: Accounts) -> str:
    """Like `get_person`, for a request that changes labels. Its `signed_in` is the account that the page shows."""
    if fields.get("signed_in", fields["account"]) != fields["account"]:
        raise ConfigError("someone else has signed in since this page was opened", hint="reload the page")
    person = get_person(fields)
    if not fields["account"] and (account := accounts.find(person)):
        raise ConfigError(
            f"{account} has an account, and only they can change their labels",
            hint='enter another name under "Labelling as", or sign in with that account',
        )
    return person


def present_item(item: Mapping[str, Any]) -> dict[str, Any]:
    """Add a comparison's texts as `plain` text and as `html`, and remove the model names, which would bias a vote."""
    prompt = item["prompt"]
    turns = [prompt] if isinstance(prompt, str) else list(map(_format_turn, prompt))
    responses = [build_answer(response["text"], response.get("finished")) for response in item["answers"]]
    texts = {"prompt": list(map(hide_markers, turns)), "answers": [response["text"] for response in responses]}

    presented = {**item, "answers": responses}
    for name, render in (("plain", show_exactly), ("html", render_markdown)):
        presented[name] = {part: list(map(render, each)) for part, each in texts.items()}
    if any(images := [list_thumbnails(turn, SENT_SIZE) for turn in turns]):
        presented["images"] = images
    return presented


def _format_turn(turn: Mapping[str, Any]) -> str:
    calls = [json.dumps(call.get("function", call), ensure_ascii=False) for call in turn.get("tool_calls") or ()]
    return "\n".join(filter(None, [turn.get("content"), *calls]))

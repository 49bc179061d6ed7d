"""The owner's routes for labelling tasks: creating them, exporting their labels, and their rounds of training."""

from __future__ import annotations

import json
import os
from collections.abc import Mapping, Sequence
from typing import Any
from urllib.parse import quote

from starlette.requests import Request
from starlette.responses import JSONResponse, Response
from starlette.routing import Route

from fairlead.apps.studio import rounds, task_jobs
from fairlead.apps.studio.data_files import (
    DataChoice,
    describe_import,
    load_comparisons,
    load_prompt_records,
    load_prompts,
    preview_file,
)
from fairlead.apps.studio.labels import Labels
from fairlead.apps.studio.routing import Fields, get, post
from fairlead.apps.studio.uploads import save_upload
from fairlead.apps.studio.workspace import Workspace, split_settings
from fairlead.data.sources import Counts, write_jsonl
from fairlead.data.sources.labels import FILE, iter_pairs, iter_written_responses
from fairlead.data.splitting.heldout import prompt_key
from fairlead.errors import ConfigError, DataError
from fairlead.run.inputs.command import format_value
from fairlead.types import Prompt

_TRIAL_TASK = "(new task)"
"""A file for a task that does not exist yet is tried under this name, which no task can have."""
_WRITTEN_SUFFIX = "-demonstrations"


class TaskRoutes:
    def __init__(self, workspace: Workspace) -> None:
        self._workspace = workspace
        self._labels = workspace.labels
        rounds.keep_earlier_prompts(workspace)

    def list_routes(self) -> list[Route]:
        return [
            Route("/api/upload", self.upload, methods=["POST"]),
            post("/api/file", lambda body: preview_file(body["file"].strip())),
            post("/api/tasks", self.create),
            post("/api/task/check", self.check),
            post("/api/task/add", self.add),
            post("/api/task/rename", lambda body: self._labels.rename(body["task"], body["name"].strip())),
            post("/api/task/guidelines", lambda body: self._labels.write_guidelines(body["task"], body["guidelines"])),
            post("/api/task/delete", self.delete),
            post("/api/task/restore", lambda body: self._labels.write_note(body["task"], "is_deleted", False)),
            post("/api/task/stop", lambda body: task_jobs.stop(self._workspace, self._find(body))),
            post("/api/task/resume", lambda body: task_jobs.resume(self._workspace, self._find(body))),
            post("/api/task/discard", lambda body: task_jobs.discard(self._workspace, self._find(body))),
            post("/api/order", self.order),
            post("/api/export", self.export),
            get("/api/download", self.download),
            get("/api/backup", self.backup),
            post("/api/round", self.start_round),
            post(
                "/api/round/dismiss", lambda body: rounds.dismiss_round(self._workspace, self._find(body), body["name"])
            ),
            get("/api/wins", self.list_wins),
        ]

    def _find(self, fields: Fields) -> str:
        return self._labels.find_task(fields["task"])

    async def upload(self, request: Request) -> JSONResponse:
        """Store the request's body as a data file, and return its path."""
        path = await save_upload(self._workspace.uploads_folder, request.query_params["name"], request.stream())
        return JSONResponse({"file": str(path)})

    # --- adding comparisons ---

    def create(self, body: Fields) -> dict[str, Any]:
        """Create a task, with comparisons from a file or with new responses to a file's prompts."""
        name = body["name"].strip()
        self._labels.check_new_name(name)
        return self._import(name, body, guidelines=body.get("guidelines") or "")

    def add(self, body: Fields) -> dict[str, Any]:
        return self._import(self._find(body), body)

    def check(self, body: Fields) -> dict[str, Any]:
        """Say what would become of a file's rows and columns, without changing anything."""
        data = DataChoice.parse(body)
        if body.get("has_models"):
            task = self._find(body) if body.get("task") else _TRIAL_TASK
            return {"account": self._select_prompts(task, *load_prompt_records(data))[1]}

        comparisons, counts = load_comparisons(data)
        with self._labels.transaction(is_trial=True):
            num_new, left_out = self._labels.add(self._find(body) if body.get("task") else _TRIAL_TASK, comparisons)
        counts.dropped += left_out
        return {"account": describe_import(counts, num_new, "comparisons")}

    def _import(self, task: str, body: Fields, *, guidelines: str | None = None) -> dict[str, Any]:
        """With ``guidelines``, the task is created first. An error leaves the database as it was."""
        data = DataChoice.parse(body)
        if models := split_names(body.get("models")):
            return self._generate(task, data, models, split_settings(body.get("settings")), guidelines)

        comparisons, counts = load_comparisons(data) if data.path else ((), None)
        account: list[str] = []
        with self._labels.transaction():
            if guidelines is not None:
                self._labels.create(task, guidelines)
            num_new, left_out = self._labels.add(task, comparisons)
            named = [(prompt, answers, [each.get("model", "") for each in answers]) for prompt, answers in comparisons]
            task_jobs.note_identical(self._workspace, task, [row for row in named if all(row[2])])
            if counts is not None:
                counts.dropped += left_out
                account = describe_import(counts, num_new, "comparisons")
                if not num_new:
                    raise DataError(f"{data.path} has no new comparison. {' '.join(account)}", "choose another file")
        return {"new": num_new, "account": account, "is_busy": False}

    def _generate(
        self, task: str, data: DataChoice, models: list[str], settings: list[str], guidelines: str | None
    ) -> dict[str, Any]:
        if len(set(models)) != len(models) or len(models) > 2:
            raise ConfigError(f"expected one or two different models, got {', '.join(models)}")
        _check_generation(settings)
        if data.path:
            settings = [*(f"{key}={format_value(value)}" for key, value in data.list_settings().items()), *settings]
            prompts, counts = load_prompt_records(data, **rounds.get_reading_options(settings))
            selected, account = self._select_prompts(task, prompts, counts)
        elif unused := rounds.split_prompts(self._workspace, task)[0]:
            prompts, selected = [], [Prompt(each) for each in unused]
            settings = settings or rounds.read_generation(self._workspace, task)
            account = [f"Prompts that the task has not used yet: {len(selected):,}."]
        else:
            raise ConfigError("the models have no prompts to respond to", hint="upload a file or enter its path")
        paths = {model: self._workspace.resolve_policy(model) for model in models}

        file, sampling = data.path, settings
        if len(selected) != len(prompts):
            file, sampling = task_jobs.name_file(self._workspace, task), rounds.remove_reading_options(settings)
            write_jsonl(
                file, [{"prompt": each.prompt} | ({"tools": each.tools} if each.tools else {}) for each in selected]
            )

        with self._workspace.jobs.lock, self._labels.transaction():
            if guidelines is not None:
                self._labels.create(task, guidelines)
            self._labels.add_prompts(task, [each.prompt for each in prompts])
            self._labels.write_note(task, "generation", [None, settings])
            self._labels.write_note(task, "start", self._labels.read_note(task, "start", models[0]))
            task_jobs.start_sampling(self._workspace, task, paths, file, sampling)
        return {"new": 0, "account": account, "is_busy": True}

    def _select_prompts(
        self, task: str, prompts: Sequence[Prompt], counts: Counts
    ) -> tuple[Sequence[Prompt], list[str]]:
        """Return the prompts of a file that the models respond to, and an account of its rows.

        As in a round, a prompt is used again only if no other is left, because a model may have been trained on it.
        """
        waiting, used = (
            {prompt_key(Prompt(each)) for each in part} for part in rounds.split_prompts(self._workspace, task)
        )
        keys = list(map(prompt_key, prompts))
        unused = [prompt for prompt, key in zip(prompts, keys, strict=True) if key not in used]
        if unused:
            counts.dropped["the task has already used this prompt"] += len(prompts) - len(unused)

        account = describe_import(counts, len(set(keys) - waiting - used), "prompts")
        if num_waiting := len(waiting.intersection(keys)):
            account.append(f"Prompts that the task already has, but has not used yet: {num_waiting:,}.")
        if not unused:
            account.append(
                "The task has used all these prompts, so they are used again. A model may have been trained on them."
            )
        return unused or prompts, account

    def order(self, body: Fields) -> dict[str, Any]:
        """Order a task by the disagreement of reward models, or randomly if the request names none."""
        task = self._find(body)
        if rewards := [self._workspace.resolve_model(name) for name in split_names(body.get("rewards"))]:
            task_jobs.start_ordering(self._workspace, task, rewards)
        else:
            self._labels.put_first(task, {})
        return {"is_busy": bool(rewards)}

    def delete(self, body: Fields) -> None:
        self._labels.write_note(self._find(body), "is_deleted", True)

    # --- taking labels away ---

    def export(self, body: Fields) -> dict[str, Any]:
        """Write a task's files. A file without rows is removed, because it would have labels that were undone."""
        folder = self._workspace.labels_folder
        files = build_export(self._labels, self._find(body))
        for name, rows in files.items():
            if rows:
                write_jsonl(folder / name, rows)
            else:
                (folder / name).unlink(missing_ok=True)
        return {"folder": str(folder), "files": {name: len(rows) for name, rows in files.items() if rows}}

    def download(self, query: Fields) -> Response:
        """Return a task's preferences, or with ``written`` the responses that labellers wrote, as a JSONL file."""
        preferences, written = build_export(self._labels, self._find(query)).items()
        name, rows = written if "written" in query else preferences
        headers = {"Content-Disposition": f"attachment; filename*=UTF-8''{quote(name)}", "Cache-Control": "no-store"}
        content = "".join(json.dumps(row, ensure_ascii=False) + "\n" for row in rows)
        return Response(content, media_type="application/x-ndjson", headers=headers)

    def backup(self, _: Fields) -> Response:
        for task in self._labels.read_guidelines():  # Finished responses are only files until they are collected.
            task_jobs.describe(self._workspace, task)
            rounds.collect_rounds(self._workspace, task)
        headers = {"Content-Disposition": f'attachment; filename="{FILE.name}"', "Cache-Control": "no-store"}
        return Response(self._labels.serialize(), media_type="application/vnd.sqlite3", headers=headers)

    # --- rounds ---

    def start_round(self, body: Fields) -> dict[str, Any]:
        task = self._find(body)
        rounds.collect_rounds(self._workspace, task)
        if (data := DataChoice.parse(body)).path:
            self._labels.add_prompts(task, load_prompts(data)[0])
        start = (body.get("model") or self._labels.read_note(task, "start", "")).strip()
        return {"run": rounds.start_round(self._workspace, task, start, split_settings(body.get("settings")))}

    def list_wins(self, query: Fields) -> dict[str, Any]:
        task = self._find(query)
        rounds.collect_rounds(self._workspace, task)
        unused = rounds.split_prompts(self._workspace, task)[0]
        return {"standings": rounds.list_standings(self._workspace, task), "unused_prompts": len(unused)}


def build_export(labels: Labels, task: str) -> dict[str, list[Mapping[str, Any]]]:
    """Return a task's preferences and its written responses, by the name of their file."""
    state = labels.read_labels(task), labels.read_comparisons(task)
    # The preferences of `a-demonstrations` must not take the file of `a`. No task has a plus sign in its name.
    stem = f"{task}+preferences" if task.casefold().endswith(_WRITTEN_SUFFIX) else task
    return {f"{stem}.jsonl": [*iter_pairs(*state)], f"{task}{_WRITTEN_SUFFIX}.jsonl": [*iter_written_responses(*state)]}


def _check_generation(settings: list[str]) -> None:
    """Report a mistyped setting now, while the form is open and before the task exists."""
    from fairlead.inference.samples.generate import OTHERS, GenerateSettings
    from fairlead.inference.samples.settings import parse_command_settings

    parse_command_settings("generate", settings, GenerateSettings, OTHERS)


def split_names(names: str | list[str] | None) -> list[str]:
    """Return the names in a list or in a text with commas. A path that exists is one name."""
    if isinstance(names, str):
        names = [names] if os.path.exists(names) else names.split(",")
    return [name.strip() for name in names or () if name.strip()]

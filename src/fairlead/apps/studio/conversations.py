"""Keeps the conversations of the Chat page in files, so that they do not depend on a tab or on its connection."""

from __future__ import annotations

import json
import re
import secrets
import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

from starlette.routing import Route

from fairlead.apps.studio.chat import ChatWorker
from fairlead.apps.studio.label_routes import get_person
from fairlead.apps.studio.markup import render_markdown, show_exactly
from fairlead.apps.studio.routing import Fields, get, post
from fairlead.apps.studio.workspace import Workspace
from fairlead.data.comparisons import build_answer
from fairlead.data.sources.labels import SKIP, Kind
from fairlead.errors import ConfigError
from fairlead.results.report.run_files import read_json
from fairlead.utils.files import atomic_write

TASK = "chat"
"""The labelling task that receives the choices between two responses."""
DEFAULT_SETTINGS = {"model": "", "other": "", "reward": "", "system": "", "temperature": "", "max_new_tokens": "256"}
"""The fields of the page's form, as text."""

Exchange = dict[str, Any]
"""The `messages` that were sent, the `responses`, and possibly the index of the `chosen` one or an `error`."""


class Conversations:
    """The routes of the Chat page. A conversation has its `settings` and its `exchanges`."""

    def __init__(self, workspace: Workspace, device: str) -> None:
        self._workspace = workspace
        self._folder = workspace.private_folder / "conversations"
        self._worker = ChatWorker(device)
        self._lock = threading.RLock()
        self._live: dict[str, tuple[Exchange, threading.Event]] = {}
        """For each conversation that is being answered, its last exchange and the request to stop."""

    def list_routes(self) -> list[Route]:
        return [
            get("/api/chats", self.list_all),
            post("/api/chats", self.create),
            get("/api/chat", self.read),
            post("/api/chat/settings", self.change_settings),
            post("/api/chat/send", self.send),
            post("/api/chat/stop", self.stop),
            post("/api/chat/choose", self.choose),
            post("/api/chat/delete", self.delete),
        ]

    def list_all(self, _: Fields) -> list[dict[str, Any]]:
        """List the conversations, the most recently changed first. An empty one has no title."""
        with self._lock:
            stored = {file: each for file in self._folder.glob("*.json") if (each := read_json(file))}
            # A copy of the folder has other file times, so they count only for version 0.6, which stored no time.
            times = {file: (each.get("changed", 0), file.stat().st_mtime_ns) for file, each in stored.items()}
        return [
            {"id": file.stem, "model": each["settings"]["model"], "title": _get_title(each["exchanges"])}
            for file, each in sorted(stored.items(), key=lambda pair: times[pair[0]], reverse=True)
        ]

    def create(self, body: Fields) -> dict[str, str]:
        """Begin a conversation. It has `exchanges` only if it is the one that version 0.5 kept in the browser."""
        name = secrets.token_hex(8)
        settings = DEFAULT_SETTINGS | _pick_settings(body)
        self._write(name, {"settings": settings, "exchanges": body.get("exchanges") or []})
        return {"id": name}

    def read(self, fields: Fields) -> dict[str, Any]:
        with self._lock:
            conversation = self._read(fields["id"])
            if live := self._live.get(fields["id"]):
                conversation["exchanges"][-1] = json.loads(json.dumps(live[0]))
        for exchange in conversation["exchanges"]:
            for response in exchange["responses"]:
                response["plain"] = show_exactly(response["text"])
                response["html"] = render_markdown(response["text"]) if response.get("done") else None
        return conversation | {"is_generating": live is not None}

    def change_settings(self, body: Fields) -> None:
        """Change only the settings that the request has, because another tab may have changed others."""
        with self._edit(body["id"]) as conversation:
            conversation["settings"] |= _pick_settings(body)

    def send(self, body: Fields) -> None:
        """Store a message at once. Its responses are generated even if the page is closed."""
        name = body["id"]
        with self._lock:
            if name in self._live:
                raise ConfigError("the previous message is still being answered", hint="wait for that, or stop it")
            with self._edit(name) as conversation:
                settings = conversation["settings"] = conversation["settings"] | _pick_settings(body)
                if not (models := [each for key in ("model", "other") if (each := settings[key].strip())]):
                    raise ConfigError("no model is named", hint="enter the name of a run, a path or a Hub ID")
                sampling = {
                    "temperature": float(settings["temperature"]) if settings["temperature"] else None,
                    "max_new_tokens": int(settings["max_new_tokens"] or DEFAULT_SETTINGS["max_new_tokens"]),
                    "seed": secrets.randbelow(2**30),
                }
                exchange = {
                    "messages": _build_messages(settings["system"], conversation["exchanges"], body["text"]),
                    "responses": [{"model": model, "text": "", "finished": False} for model in models],
                }
                conversation["exchanges"].append(exchange)
            self._live[name] = exchange, threading.Event()
        threading.Thread(target=self._respond, args=(name, sampling, settings["reward"].strip()), daemon=True).start()

    def _respond(self, name: str, sampling: Mapping[str, Any], reward: str) -> None:
        exchange, is_stopped = self._live[name]
        resolve = self._workspace.resolve_model
        models = [resolve(response["model"]) for response in exchange["responses"]]
        try:
            with closing(self._worker.answer(models, exchange["messages"], sampling, resolve(reward))) as events:
                for event in events:
                    with self._lock:
                        (exchange if "error" in event else exchange["responses"][event.pop("at")]).update(event)
                    if is_stopped.is_set():
                        break
        finally:
            with self._lock:
                del self._live[name]
                with self._edit(name) as conversation:
                    conversation["exchanges"][-1] = exchange

    def stop(self, body: Fields) -> None:
        if live := self._live.get(body["id"]):
            live[1].set()

    def choose(self, body: Fields) -> None:
        """Store the choice between the two responses of an `exchange` as a label."""
        labels = self._workspace.labels
        person = get_person(body)
        with self._edit(body["id"]) as conversation, labels.transaction():
            exchanges = conversation["exchanges"]
            if body["id"] in self._live or body["exchange"] != len(exchanges) - 1 or "chosen" in exchanges[-1]:
                raise ConfigError("the conversation has moved on in another window", hint="reload the page")
            exchange = exchanges[-1]
            turns = exchange["messages"]
            responses = [
                build_answer(row["text"], row["finished"], model=row["model"]) for row in exchange["responses"]
            ]

            if (task := labels.find_present_name(TASK)) is None:
                labels.create(task := TASK, "Responses to your own messages on the Chat page.")
            labels.write_note(task, "is_deleted", False)
            labels.add(task, [(turns, responses)])
            item, order = labels.find(task, turns, [response["text"] for response in responses])
            earlier = [label.action.choice for label in labels.read_labels(task, person) if label.action.item == item]
            kind = Kind.LABEL if not earlier else Kind.CORRECTION if earlier == [SKIP] else Kind.REPEAT
            labels.vote(task, item, person, body["choice"], order, kind=kind)
            exchange["chosen"] = body["choice"]

    def delete(self, body: Fields) -> None:
        with self._lock:
            if body["id"] in self._live:
                raise ConfigError("the last message is still being answered", hint="stop that first")
            self._locate(body["id"]).unlink(missing_ok=True)

    def _locate(self, name: str) -> Path:
        if not re.fullmatch("[0-9a-f]{16}", name):
            raise ConfigError(f"there is no conversation {name!r}", hint="open Chat from the menu")
        return self._folder / f"{name}.json"

    def _read(self, name: str) -> dict[str, Any]:
        if not (conversation := read_json(self._locate(name))):
            raise ConfigError("this conversation has been deleted", hint="open Chat from the menu")
        return conversation

    def _write(self, name: str, conversation: Mapping[str, Any]) -> None:
        with atomic_write(self._locate(name)) as file:
            file.write(json.dumps({**conversation, "changed": time.time()}).encode())

    @contextmanager
    def _edit(self, name: str) -> Iterator[dict[str, Any]]:
        with self._lock:
            conversation = self._read(name)
            yield conversation
            self._write(name, conversation)


def _pick_settings(body: Fields) -> dict[str, str]:
    return {key: str(value) for key, value in (body.get("settings") or {}).items() if key in DEFAULT_SETTINGS}


def _get_title(exchanges: Sequence[Exchange]) -> str | None:
    return exchanges[0]["messages"][-1]["content"][:60] if exchanges else None


def _build_messages(system: str, exchanges: Sequence[Exchange], text: str) -> list[dict[str, str]]:
    """The conversation continues with the chosen response of each exchange, or else with the first one."""
    messages = [{"role": "system", "content": system.strip()}] if system.strip() else []
    for exchange in exchanges:
        response = exchange["responses"][exchange.get("chosen", 0)]
        if response["text"] or response.get("done"):  # A template may refuse two questions in a row.
            messages += [exchange["messages"][-1], {"role": "assistant", "content": response["text"]}]
    return [*messages, {"role": "user", "content": text}]

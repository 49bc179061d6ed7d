"""Keeps the conversations of the Chat page in files, so that they do not depend on a tab or on its connection."""

from __future__ import annotations

import json
import math
import random
import re
import secrets
import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

from starlette.routing import Route

from fairlead.apps.studio.accounts import Accounts
from fairlead.apps.studio.chat import ChatWorker
from fairlead.apps.studio.label_routes import get_author
from fairlead.apps.studio.markup import render_markdown, show_exactly
from fairlead.apps.studio.routing import Fields, get, post
from fairlead.apps.studio.workspace import CHAT_TASK, Workspace
from fairlead.data.reading.comparisons import build_answer
from fairlead.data.sources.labels import SKIP, TIE, Kind
from fairlead.errors import ConfigError
from fairlead.results.report.run_files import read_json
from fairlead.utils.files import atomic_write

DEFAULT_SETTINGS = {"model": "", "other": "", "reward": "", "system": "", "temperature": "", "max_new_tokens": "256"}
"""The fields of the page's form, as text."""

Exchange = dict[str, Any]
"""The `messages` that were sent, the `responses` in random order, and possibly an `error`.

After a choice, it has the index of the `chosen` response or "tie", and the `label` as its person and its ID.
`blind_since` is the time at which the responses were complete, until a choice reveals their models.
"""


class Conversations:
    """The routes of the Chat page. A conversation has its `settings`, its `exchanges` and possibly a `draft`."""

    def __init__(self, workspace: Workspace, accounts: Accounts, device: str) -> None:
        self._accounts = accounts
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
            post("/api/chat/draft", self.save_draft),
            post("/api/chat/send", self.send),
            post("/api/chat/stop", self.stop),
            post("/api/chat/choose", self.choose),
            post("/api/chat/undo", self.undo),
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
        for exchange in conversation["exchanges"][-1:]:
            exchange["awaits_choice"] = live is None and _awaits_choice(exchange)
            # A name, a reward, a number of tokens or the pace at which a text appears would all reveal the model.
            if live is not None and len(exchange["responses"]) > 1:
                exchange["responses"] = [{"text": "", "finished": False} for _ in exchange["responses"]]
            elif exchange["awaits_choice"]:
                kept = ("text", "finished", "done")
                exchange["responses"] = [{key: each.get(key) for key in kept} for each in exchange["responses"]]
        for exchange in conversation["exchanges"]:
            for response in exchange["responses"]:
                response["plain"] = show_exactly(response["text"])
                response["html"] = render_markdown(response["text"]) if response.get("done") else None
        return conversation | {"is_generating": live is not None}

    def change_settings(self, body: Fields) -> None:
        """Change only the settings that the request has, because another tab may have changed others."""
        with self._edit(body["id"]) as conversation:
            conversation["settings"] |= _pick_settings(body)

    def save_draft(self, body: Fields) -> None:
        with self._edit(body["id"]) as conversation:
            conversation["draft"] = str(body["text"])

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
                sampling = _parse_sampling(settings)
                paths = list(map(self._workspace.resolve_model, models))
                responses = [{"model": model, "text": "", "finished": False} for model in models]
                exchange = {
                    "messages": _build_messages(settings["system"], conversation["exchanges"], body["text"]),
                    "responses": random.SystemRandom().sample(responses, len(responses)),
                }
                conversation["exchanges"].append(exchange)
            self._live[name] = exchange, threading.Event()
        arguments = name, paths, responses, sampling, self._workspace.resolve_model(settings["reward"].strip())
        threading.Thread(target=self._respond, args=arguments, daemon=True).start()

    def _respond(
        self,
        name: str,
        models: Sequence[str],
        responses: list[dict[str, Any]],
        sampling: Mapping[str, Any],
        reward: str,
    ) -> None:
        """``responses`` are those of the live exchange, in the order of the ``models``."""
        exchange, is_stopped = self._live[name]
        try:
            with closing(self._worker.answer(models, exchange["messages"], sampling, reward)) as events:
                for event in events:
                    with self._lock:
                        if "error" in event:
                            exchange["error"] = self._workspace.list_own_runs(event["error"])
                        else:
                            responses[event.pop("at")].update(event)
                    if is_stopped.is_set():
                        break
        finally:
            with self._lock:
                del self._live[name]
                with self._edit(name) as conversation:
                    conversation["exchanges"][-1] = exchange | {"blind_since": time.time()}

    def stop(self, body: Fields) -> None:
        if live := self._live.get(body["id"]):
            live[1].set()

    def choose(self, body: Fields) -> None:
        """Store the choice between the two responses of an `exchange` as a label."""
        labels = self._workspace.labels
        person = get_author(body, self._accounts)
        with self._edit(body["id"]) as conversation, labels.transaction():
            exchange = self._get_last_exchange(conversation, body)
            if not _awaits_choice(exchange):
                raise ConfigError("these responses are identical, or were judged in another window", "reload the page")
            if body["choice"] not in (0, 1, TIE):
                raise ConfigError(f"invalid choice {body['choice']!r}", hint="use 0, 1 or tie")
            turns = exchange["messages"]
            responses = [
                build_answer(row["text"], row["finished"], model=row["model"]) for row in exchange["responses"]
            ]

            if (task := labels.find_present_name(CHAT_TASK)) is None:
                labels.create(task := CHAT_TASK, "Responses to your own messages on the Chat page.")
            labels.write_note(task, "is_deleted", False)
            labels.add(task, [(turns, responses)])
            item, order = labels.find(task, turns, [response["text"] for response in responses])
            earlier = labels.find_label(task, person, item)
            kind = Kind.LABEL if earlier is None else Kind.CORRECTION if earlier.action.choice == SKIP else Kind.REPEAT

            # Only a blind choice has a duration. `list_standings` leaves out the others.
            seconds = time.time() - exchange.pop("blind_since") if "blind_since" in exchange else None
            action = labels.vote(task, item, person, body["choice"], order, kind=kind, seconds=seconds)
            exchange |= {"chosen": body["choice"], "label": [person, action]}

    def undo(self, body: Fields) -> None:
        """Withdraw the choice on the last exchange."""
        labels = self._workspace.labels
        with self._edit(body["id"]) as conversation:
            exchange = self._get_last_exchange(conversation, body)
            if "label" not in exchange:
                raise ConfigError("there is no choice to undo", hint="reload the page")
            person, action = exchange.pop("label")
            person = get_author({**body, "person": person}, self._accounts)
            labels.withdraw(labels.find_task(CHAT_TASK, may_be_deleted=True), person, action)
            del exchange["chosen"]

    def _get_last_exchange(self, conversation: Mapping[str, Any], body: Fields) -> Exchange:
        exchanges = conversation["exchanges"]
        if body["id"] in self._live or not exchanges or body["exchange"] != len(exchanges) - 1:
            raise ConfigError("the conversation has moved on in another window", hint="reload the page")
        return exchanges[-1]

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


def _parse_sampling(settings: Mapping[str, str]) -> dict[str, Any]:
    """A browser's number field also accepts forms such as 1e2."""

    def parse(text: str) -> float:
        try:
            return float(text)
        except ValueError:
            return math.nan

    temperature = parse(settings["temperature"]) if settings["temperature"] else None
    if temperature is not None and not 0 <= temperature < math.inf:
        raise ConfigError(f"invalid temperature {settings['temperature']!r}", hint="enter a number of 0 or more")
    limit = parse(settings["max_new_tokens"] or DEFAULT_SETTINGS["max_new_tokens"])
    if not (limit >= 1 and limit.is_integer()):
        hint = "enter a whole number of 1 or more"
        raise ConfigError(f"invalid number of new tokens {settings['max_new_tokens']!r}", hint)
    return {"temperature": temperature, "max_new_tokens": int(limit), "seed": secrets.randbelow(2**30)}


def _awaits_choice(exchange: Exchange) -> bool:
    responses = exchange["responses"]
    have_responded = all(each.get("done") or each["text"] for each in responses)
    return "chosen" not in exchange and have_responded and len({each["text"] for each in responses}) > 1


def _get_title(exchanges: Sequence[Exchange]) -> str | None:
    return exchanges[0]["messages"][-1]["content"][:60] if exchanges else None


def _build_messages(system: str, exchanges: Sequence[Exchange], text: str) -> list[dict[str, str]]:
    """The conversation continues with the chosen response of each exchange, or else with the first one."""
    messages = [{"role": "system", "content": system.strip()}] if system.strip() else []
    for exchange in exchanges:
        response = exchange["responses"][1 if exchange.get("chosen") == 1 else 0]
        if response["text"] or response.get("done"):  # A template may refuse two questions in a row.
            messages += [exchange["messages"][-1], {"role": "assistant", "content": response["text"]}]
    return [*messages, {"role": "user", "content": text}]

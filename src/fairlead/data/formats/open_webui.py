"""Reads Open WebUI's exports of chats and of feedback, in which a chat is a tree of messages with thumbs."""

from __future__ import annotations

import html
import json
import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any

from fairlead.data.formats.base import Data, Notes, parse_literal
from fairlead.data.rendering.reasoning import ReasoningFormat
from fairlead.data.sources import Row
from fairlead.errors import DataError, describe_error
from fairlead.utils.label_parsing import normalise

_THUMBS = {"1": "up", "-1": "down", "0": None}
"""0 is a draw between two models. Any other rating is passed on as it is, so that the audit of labels asks."""
_BLOCK = re.compile(r'<details type="(\w+)"([^>]*)>\s*(?:<summary>.*?</summary>)?(.*?)</details>', re.DOTALL)
_ATTRIBUTE = re.compile(r'(\w+)="([^"]*)"')
_QUOTE = re.compile(r"^> ?", re.MULTILINE)


def expand_chats(rows: Iterator[Row], notes: Notes, *, is_judged: bool) -> Iterator[Row]:
    """Replace each chat by conversations. Other rows pass through.

    With ``is_judged``, each response with a thumb becomes a labelled conversation. Otherwise a chat is the branch that
    its user last saw, followed by the other branches that end in a thumb up.
    """
    for row in rows:
        if "chat" not in row.data and "snapshot" not in row.data:
            yield row
            continue
        try:
            expanded = _read_feedback(row.data, notes) or _read_chat(row.data, notes, is_judged=is_judged)
        except (LookupError, TypeError, AttributeError) as error:
            raise DataError(
                f"{row.place}: the row looks like an export of Open WebUI, but its fields do not match that layout: "
                f"{describe_error(error)}",
                "export the data again, with the chats that the feedback refers to",
            ) from error
        yield from [replace(row, data=data) for data in expanded] or [row]


def _read_object(value: Any) -> Data:
    parsed = parse_literal(value) if isinstance(value, str) and value.startswith("{") else value
    return parsed if isinstance(parsed, Mapping) else {}


def _read_feedback(data: Data, notes: Notes) -> list[dict[str, Any]]:
    feedback, meta, snapshot = (_read_object(data.get(name)) for name in ("data", "meta", "snapshot"))
    if "rating" not in feedback or "message_id" not in meta:
        return []
    chat = _Chat(snapshot["chat"].get("chat", snapshot["chat"]), notes)
    return [chat.build_row(meta["message_id"]) | {"label": _read_thumb(feedback)}]


def _read_chat(data: Data, notes: Notes, *, is_judged: bool) -> list[dict[str, Any]]:
    fields = _read_object(data.get("chat"))
    has_own_prompt = not data.keys().isdisjoint(("prompt", "question", "query", "instruction", "messages"))
    if has_own_prompt or fields.keys().isdisjoint(("messages", "history")):
        return []

    chat = _Chat(fields, notes)
    thumbs = {key: _read_thumb(message.get("annotation")) for key, message in chat.messages.items()}
    if is_judged and any(thumbs.values()):
        ends = [key for key, thumb in thumbs.items() if thumb]
        rows = [chat.build_row(key) | {"label": thumbs[key]} for key in ends]
    elif is_judged:
        ends = [chat.current]
        rows = [chat.build_row(chat.current) | {"label": None}]
    else:
        ends, rows = _list_demonstrations(chat, thumbs)

    read = {key for end in ends for key in chat.find_path(end)}
    if num_unread := sum(chat.messages[key]["role"] == "assistant" for key in chat.messages.keys() - read):
        notes["a response of a chat has no thumb up and is left out"] += num_unread
    return rows


def _list_demonstrations(chat: _Chat, thumbs: Data) -> tuple[list[Any], list[dict[str, Any]]]:
    """Return the last message and the row of each branch. A turn that several of them share is learned once."""
    ends = [chat.current]
    rows = [chat.build_row(chat.current, learned={key for key, thumb in thumbs.items() if thumb != "down"})]
    current = set(chat.find_path(chat.current))
    for key in (key for key, thumb in thumbs.items() if thumb == "up" and key not in current):
        ends.append(key)
        rows.append(chat.build_row(key, learned={key}))
    return ends, rows


def _read_thumb(annotation: Data | None) -> Any:
    rating = (annotation or {}).get("rating")
    return None if rating in (None, "") else _THUMBS.get(normalise(rating), rating)


class _Chat:
    def __init__(self, fields: Data, notes: Notes) -> None:
        self._notes = notes
        self._system = (fields.get("params") or {}).get("system") or fields.get("system")
        history = fields.get("history") or {}
        self.messages: dict[Any, Data] = {key: each for key, each in (history.get("messages") or {}).items() if each}
        if not self.messages:  # Only the current branch was exported.
            listed = enumerate(fields.get("messages") or ())
            self.messages = {index: {**message, "parentId": index - 1} for index, message in listed}
        current = history.get("currentId")
        self.current = current if current in self.messages else next(reversed(self.messages), None)

    def find_path(self, last: Any) -> list[Any]:
        """Return the keys of the messages from the first one to ``last``."""
        path: dict[Any, None] = {}
        while last in self.messages and last not in path:
            path[last] = None
            last = self.messages[last].get("parentId")
        return list(reversed(path))

    def build_row(self, last: Any, learned: set[Any] | None = None) -> dict[str, Any]:
        """Return the conversation up to the message ``last``. Responses that are not ``learned`` get weight 0."""
        turns: list[Data] = []
        for key in self.find_path(last):
            message = self.messages[key]
            is_context = learned is not None and key not in learned and message["role"] == "assistant"
            turns += ({**turn, "weight": 0} if is_context else turn for turn in self._convert_message(message))
            if is_context and _read_thumb(message.get("annotation")) == "down":
                self._notes["a response with a thumb down is not learned"] += 1
        return {"system": self._system, "messages": turns}

    def _convert_message(self, message: Data) -> list[Data]:
        if message.get("sources") or any(file.get("type") != "image" for file in message.get("files") or ()):
            self._notes["an attached or retrieved document is left out"] += 1
        if message["role"] == "assistant" and (turns := _convert_output(message.get("output") or (), self._notes)):
            return turns

        turn = {name: message[name] for name in ("role", "content", "files", "images", "tool_calls") if name in message}
        has_blocks = turn["role"] == "assistant" and isinstance(turn["content"], str) and _BLOCK.search(turn["content"])
        return _split_blocks(turn["content"], self._notes) if has_blocks else [turn]


def _convert_output(items: Sequence[Data], notes: Notes) -> list[Data]:
    """Convert the items of a response to turns. Its `content` has only the text, without calls and reasoning."""
    tags = ReasoningFormat()
    turns: list[dict[str, Any]] = []
    names: dict[Any, str] = {}

    def find_open_turn() -> dict[str, Any]:
        if not turns or turns[-1]["role"] != "assistant":
            turns.append({"role": "assistant", "content": "", "tool_calls": []})
        return turns[-1]

    for item in items:
        kind = item.get("type")
        if kind == "message":
            find_open_turn()["content"] += _join_texts(item.get("content"), notes)
        elif kind == "reasoning":
            if text := _join_texts(item.get("content") or item.get("summary"), notes).strip():
                find_open_turn()["content"] += tags.opening + text + tags.closing
        elif kind == "function_call":
            names[item.get("call_id")] = item["name"]
            call = {"id": item.get("call_id"), "name": item["name"], "arguments": item.get("arguments")}
            find_open_turn()["tool_calls"].append(call)
        elif kind == "function_call_output":
            origin = {"name": names.get(item.get("call_id")), "tool_call_id": item.get("call_id")}
            turns.append({"role": "tool", "content": _join_texts(item.get("output"), notes), **origin})
        else:
            notes[f"a block of the type {kind} is removed from a response"] += 1

    # Open WebUI opens an empty message after each result. A response cannot end with a result.
    while turns and (turns[-1]["role"] == "tool" or not (turns[-1]["content"].strip() or turns[-1]["tool_calls"])):
        turns.pop()
    return [*turns]


def _join_texts(parts: str | Sequence[Data] | None, notes: Notes) -> str:
    if isinstance(parts, str):
        return parts
    for part in parts or ():
        if part.get("text") is None:
            notes[f"a block of the type {part.get('type')} is removed from a response"] += 1
    return "".join(part.get("text") or "" for part in parts or ())


def _split_blocks(content: str, notes: Notes) -> list[Data]:
    """Convert the HTML with which Open WebUI displays reasoning and tool calls back to turns."""
    tags = ReasoningFormat()
    turns: list[Data] = []
    text = ""
    position = 0
    for block in _BLOCK.finditer(content):
        text += content[position : block.start()].strip()
        position = block.end()
        kind, body = block[1], html.unescape(block[3]).strip()
        attributes = {name: html.unescape(value) for name, value in _ATTRIBUTE.findall(block[2])}
        if kind == "reasoning":
            text += tags.opening + _QUOTE.sub("", body) + tags.closing
        elif kind == "tool_calls":
            call = {"id": attributes.get("id"), "name": attributes["name"], "arguments": attributes.get("arguments")}
            result = _decode_result(attributes.get("result", body))
            turns.append({"role": "assistant", "content": text, "tool_calls": [call]})
            turns.append({"role": "tool", "content": result, "name": call["name"], "tool_call_id": call["id"]})
            text = ""
        else:
            notes[f"a block of the type {kind} is removed from a response"] += 1

    text += content[position:].strip()
    return [*turns, {"role": "assistant", "content": text}] if text or not turns else turns[:-1]


def _decode_result(text: str) -> str:
    """A result is stored as JSON, so one that is text has additional quotes."""
    with suppress(ValueError):
        if isinstance(value := json.loads(text), str):
            return value
    return text

"""Translates a request to /v1/responses into one for chat completions, and remembers earlier responses."""

from __future__ import annotations

import json
from collections import OrderedDict
from collections.abc import Iterator, Mapping
from typing import Any, Literal

from fairlead.rollout.protocol.fields import RequestError, quote, read_count, read_object, read_objects
from fairlead.utils.server_guard import MAX_BODY_BYTES

Fields = dict[str, Any]
Kind = Literal["reply", "conversation", "item"]

HISTORY_BYTES = 2**28
_TEXT_PARTS = ("input_text", "output_text", "reasoning_text", "summary_text")
_LOGPROBS = "message.output_text.logprobs"
_CHAT_ONLY = ("messages", "n", "return_token_ids")


class History:
    """The latest responses, their conversations and their output items, by id. They are only kept in memory."""

    def __init__(self) -> None:
        self._entries: OrderedDict[tuple[str, Kind], str] = OrderedDict()
        self._num_bytes = 0

    def add(self, identifier: str, kind: Kind, value: Any) -> None:
        stored = self._entries[identifier, kind] = json.dumps(value)
        self._num_bytes += len(stored)
        while self._num_bytes > HISTORY_BYTES:
            self._num_bytes -= len(self._entries.popitem(last=False)[1])

    def find(self, identifier: Any, kind: Kind) -> Any:
        return json.loads(self._entries.get((str(identifier), kind), "null"))

    def get(self, identifier: Any, kind: Kind, option: str) -> Any:
        if (value := self.find(identifier, kind)) is None:
            raise RequestError(
                f"{option}={quote(identifier)} is not among the stored responses; send the whole conversation as "
                "input, as most clients do with store=false"
            )
        return value


def translate_request(options: Mapping[str, Any], history: History) -> tuple[Fields, list[Fields], dict[str, str]]:
    """Return the options of the chat request, its messages without the instructions, and the ignored options.

    An option that is not named here is passed on, so it is refused unless chat completions have it too.
    """
    if name := next((name for name in _CHAT_ONLY if name in options), None):
        raise RequestError(f"{name} is not an option of /v1/responses; use /v1/chat/completions")
    chat = dict(options)
    ignored: dict[str, str] = {}

    previous = chat.pop("previous_response_id", None)
    earlier = [] if previous is None else history.get(previous, "conversation", "previous_response_id")
    conversation = earlier + _translate_input(_read_items(chat.pop("input", []), history))
    if not conversation:
        raise RequestError("input must be a text or a non-empty list")
    instructions = [{"role": "system", "content": text}] if (text := chat.pop("instructions", None)) else []
    chat["messages"] = instructions + conversation

    chat.pop("store", None)
    if read_count(chat, "max_output_tokens"):
        chat["max_tokens"] = chat.pop("max_output_tokens")
    chat["tools"] = [_nest(tool, "function") for tool in read_objects(chat.get("tools", []), "tools")]
    if isinstance(chat.get("tool_choice"), dict):
        chat["tool_choice"] = _nest(chat["tool_choice"], "function")

    for name, value in read_object(chat.pop("text", {}), "text").items():
        if name == "format":
            chat["response_format"] = _nest(read_object(value, "text.format"), "json_schema")
        else:
            chat[name if name == "verbosity" else f"text.{name}"] = value
    for name, value in read_object(chat.pop("reasoning", {}), "reasoning").items():
        if name == "effort":
            chat["reasoning_effort"] = value
        else:
            ignored[f"reasoning.{name}"] = "the reasoning is always returned whole"

    included = chat.pop("include", [])
    if not isinstance(included, list):
        raise RequestError(f"include must be a list, got {quote(included)}")
    if _LOGPROBS in included or chat.get("top_logprobs"):
        chat["logprobs"] = True
    ignored |= {f"include={name!s:.80}": "replies have no such part" for name in included if name != _LOGPROBS}

    if chat.get("background") is False:
        del chat["background"]
    if chat.get("truncation") in ("auto", "disabled") and chat.pop("truncation") == "auto":
        ignored["truncation"] = "a prompt that is too long is refused"
    if chat.pop("max_tool_calls", None) is not None:
        ignored["max_tool_calls"] = "it limits only the tools that a server runs itself"
    return chat, conversation, ignored


def _nest(fields: Mapping[str, Any], kind: str) -> Fields:
    """Chat completions have the details of a tool or a format in a field that is named after its type."""
    if fields.get("type") != kind:
        return dict(fields)
    return {"type": kind, kind: {name: value for name, value in fields.items() if name != "type" and value is not None}}


def _read_items(value: Any, history: History) -> Iterator[Fields]:
    """Yield the items of an input, with the stored item in place of each reference, whose type is optional."""
    num_bytes = 0
    for item in read_objects([{"role": "user", "content": value}] if isinstance(value, str) else value, "input"):
        if item.get("type") == "item_reference" or ("id" in item and not item.get("type") and "role" not in item):
            item = history.get(item.get("id"), "item", "item_reference")
            num_bytes += len(json.dumps(item))
            if num_bytes > MAX_BODY_BYTES:
                raise RequestError(f"the items that input refers to exceed {MAX_BODY_BYTES >> 20} MB; send fewer")
        yield item


def _translate_input(items: Iterator[Fields]) -> list[Fields]:
    """A reply consists of an item for its reasoning, one for its text and one per call. They become one message."""
    messages: list[Fields] = []

    def open_reply(*later_fields: str) -> Fields:
        last = messages[-1] if messages else {}
        if last.get("role") != "assistant" or any(last.get(name) for name in later_fields):
            messages.append({"role": "assistant"})
        return messages[-1]

    for item in items:
        kind = item.get("type") or "message"
        if kind == "message" and item.get("role") == "assistant":
            open_reply("content")["content"] = _translate_content(item.get("content"))
        elif kind == "message":
            messages.append({"role": item.get("role"), "content": _translate_content(item.get("content"))})
        elif kind == "reasoning":
            reasoning = _translate_content(item.get("content") or item.get("summary"))
            open_reply("reasoning_content", "content", "tool_calls")["reasoning_content"] = reasoning
        elif kind == "function_call":
            call = {"id": item.get("call_id"), "function": {name: item.get(name) for name in ("name", "arguments")}}
            open_reply().setdefault("tool_calls", []).append(call)
        elif kind == "function_call_output":
            content = _translate_content(item.get("output"))
            messages.append({"role": "tool", "tool_call_id": item.get("call_id"), "content": content})
        else:
            raise RequestError(f"an item of input has the type {quote(kind)}, which is not supported")
    return messages


def _translate_content(content: Any) -> Any:
    if content is None or isinstance(content, str):
        return content

    parts: list[Fields] = []
    for part in read_objects(content, "content"):
        if part.get("type") in _TEXT_PARTS:
            parts.append({"type": "text", "text": part.get("text")})
        elif part.get("type") == "input_image":
            location = {"url": part.get("image_url"), "detail": part.get("detail")}
            parts.append({"type": "image_url", "image_url": location})
        else:
            parts.append(part)
    return parts

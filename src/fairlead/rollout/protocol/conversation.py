"""Reads the messages and the tools of a chat request, in the form that templates expect."""

from __future__ import annotations

import base64
import hashlib
from collections.abc import Mapping, Sequence
from typing import Any

from fairlead.images.markers import DIGEST_LENGTH, to_marker
from fairlead.rollout.protocol.fields import RequestError, parse_json, quote, read_objects
from fairlead.types import Message, Tools
from fairlead.utils.request_media import DATA_URL

MAX_MESSAGES = 2048
"""A chat template is rendered again for each turn of the assistant, so the time grows quadratically."""


def read_messages(value: Any) -> tuple[tuple[Message, ...], dict[str, bytes]]:
    """Return the messages, in which each image is a marker, and the file of each marker's digest."""
    if not value:
        raise RequestError("messages must be a non-empty list")
    images: dict[str, bytes] = {}
    if len(read_objects(value, "messages")) > MAX_MESSAGES:
        raise RequestError(f"the request has {len(value):,} messages, and the limit is {MAX_MESSAGES:,}; send fewer")
    messages = [_read_message(fields, images) for fields in value]
    return _name_results(messages), images


def read_tools(value: Any) -> Tools:
    tools = read_objects(value, "tools")
    for tool in tools:
        parameters = _require_function(tool, "a tool").get("parameters")
        if not isinstance(parameters, dict | None):
            raise RequestError(f"the parameters of a tool must be a JSON schema, got {quote(parameters)}")
    return tuple(tools)


def _read_message(fields: Mapping[str, Any], images: dict[str, bytes]) -> Message:
    """Keep what a template reads. A client that repeats an earlier reply adds empty fields to it."""
    role = "system" if fields.get("role") == "developer" else fields.get("role")
    if role not in ("system", "user", "assistant", "tool"):
        raise RequestError(f"the role of a message must be system, user, assistant or tool, got {quote(role)}")
    if fields.get("function_call"):
        raise RequestError("the function_call of a message is not supported; use tool_calls")

    message = Message(role=role, content=_read_content(fields.get("content") or fields.get("refusal"), images))
    if reasoning := fields.get("reasoning_content") or fields.get("reasoning"):
        message["reasoning_content"] = _read_content(reasoning, images)
    if calls := fields.get("tool_calls"):
        message["tool_calls"] = list(map(_read_call, read_objects(calls, "tool_calls")))
    if fields.get("name"):
        message["name"] = str(fields["name"])
    if role == "tool":
        message["tool_call_id"] = str(fields.get("tool_call_id") or "")
    return message


def _read_content(content: Any, images: dict[str, bytes]) -> str:
    if content is None or isinstance(content, str):
        return content or ""

    text = ""
    follows_text = False
    for part in read_objects(content, "content"):
        is_text = part.get("type") == "text" and isinstance(part.get("text"), str)
        if is_text:
            text += "\n" * follows_text + part["text"]
        elif part.get("type") == "image_url":
            text += _read_image(part.get("image_url"), images)
        else:
            raise RequestError(f"a part of a message must be a text or an image_url, got {quote(part)}")
        follows_text = is_text
    return text


def _read_image(location: Any, images: dict[str, bytes]) -> str:
    url = location.get("url") if isinstance(location, dict) else location
    if not isinstance(url, str) or not (match := DATA_URL.fullmatch(url)):
        raise RequestError(f"image_url must be a data URL such as data:image/png;base64,..., got {quote(url)}")
    try:
        content = base64.b64decode(match[1])
    except ValueError as error:
        raise RequestError(f"an image of the request cannot be read: {error}") from error

    digest = hashlib.sha256(content).hexdigest()[:DIGEST_LENGTH]
    images[digest] = content
    return to_marker(digest)


def _read_call(call: Mapping[str, Any]) -> dict[str, Any]:
    function = _require_function(call, "a tool call")
    arguments = function.get("arguments") or {}
    try:
        arguments = parse_json(arguments.encode()) if isinstance(arguments, str) else arguments
    except ValueError as error:
        raise RequestError(f"the arguments of a tool call are not valid JSON: {quote(arguments)}") from error
    return {"id": call.get("id"), "type": "function", "function": {"name": function["name"], "arguments": arguments}}


def _name_results(messages: Sequence[Message]) -> tuple[Message, ...]:
    """Give each result the name of its tool. The API has only the call's id, but some templates write the name."""
    names: dict[str | None, str] = {}
    for message in messages:
        names |= {str(call["id"]): call["function"]["name"] for call in message.get("tool_calls", ())}
        if message["role"] == "tool":
            message["name"] = names.get(message.get("tool_call_id")) or message.get("name") or "tool"
    return tuple(messages)


def _require_function(item: Mapping[str, Any], kind: str) -> Mapping[str, Any]:
    function = item.get("function")
    if not isinstance(function, dict) or not isinstance(function.get("name"), str):
        raise RequestError(f"{kind} must have a function with a name, got {quote(item)}")
    return function

"""Reads the requests of the chat completions API, and writes its replies."""

from __future__ import annotations

import json
import time
import uuid
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from fairlead.types import Message, Prompt, Tools
from fairlead.utils.token_fields import describe_token

REPLACED_OPTIONS: dict[str, object] = {
    "temperature": None,
    "top_p": None,
    "top_k": None,
    "seed": None,
    "min_p": 0,
    "frequency_penalty": 0,
    "presence_penalty": 0,
    "repetition_penalty": 1,
}
"""The run samples with its own settings instead of these, because its loss is the gradient for that distribution.
Each has the value that asks for nothing, if there is one.
"""
REFUSED_OPTIONS: dict[str, object] = {
    "logit_bias": {},
    "response_format": {"type": "text"},
    "tool_choice": "auto",
    "top_logprobs": 0,
    "modalities": ["text"],
}
"""An agent relies on the effect of these, so a value other than this one cannot be ignored."""
READ_OPTIONS = (
    *("model", "messages", "tools", "parallel_tool_calls", "chat_template_kwargs", "n", "stop"),
    *("max_tokens", "max_completion_tokens", "stream", "stream_options"),
    *("logprobs", "return_token_ids", "return_tokens_as_token_ids"),
)
BOOKKEEPING_OPTIONS = (
    *("user", "metadata", "store", "service_tier"),
    *("safety_identifier", "prompt_cache_key", "prompt_cache_retention"),
)
"""These have no effect on the reply of any server."""
MAX_CHOICES = 128


class RequestError(Exception):
    """A request that gets HTTP 400. If it has reached a limit of its episode, the ``code`` is the episode's ending."""

    def __init__(self, message: str, code: str | None = None) -> None:
        super().__init__(message)
        self.code = code


@dataclass(frozen=True, slots=True)
class ChatRequest:
    messages: tuple[Message, ...]
    tools: Tools
    num_choices: int
    max_tokens: int | None
    stop: tuple[str, ...]
    options: Mapping[str, Any]
    """All fields of the request that are not null."""

    @property
    def prompt(self) -> Prompt:
        return Prompt(self.messages, tools=self.tools)


@dataclass(frozen=True, slots=True)
class Choice:
    """One reply of the policy."""

    message: Message
    finish_reason: str
    prompt_ids: Sequence[int]
    ids: Sequence[int]
    logprobs: Sequence[float]
    token_texts: Sequence[str]


def read_request(body: bytes) -> ChatRequest:
    """Raises RequestError if the request is malformed, or if it asks for something that training cannot give."""
    try:
        fields = json.loads(body)
    except ValueError as error:
        raise RequestError(f"the request body is not valid JSON: {error}") from error
    if not isinstance(fields, dict):
        raise RequestError("the request body must be a JSON object")

    options = {name: value for name, value in fields.items() if value is not None}
    if options.get("tool_choice") == "none":
        options = {name: value for name, value in options.items() if name not in ("tools", "tool_choice")}
    _check_options(options)

    messages = [_read_message(message) for message in _require_objects(options.get("messages"), "messages")]
    if not messages or messages[-1]["role"] == "assistant":
        raise RequestError("messages must end with a message of the user or of a tool")
    if arguments := options.get("chat_template_kwargs"):
        messages[0]["chat_template_kwargs"] = _require_objects([arguments], "chat_template_kwargs")[0]

    stop = options.get("stop", [])
    stop = stop if isinstance(stop, list) else [stop]
    if not all(isinstance(text, str) and text for text in stop):
        raise RequestError(f"stop must be one or several non-empty strings, got {_quote(options['stop'])}")

    num_choices = _read_count(options, "n") or 1
    if num_choices > MAX_CHOICES:
        raise RequestError(f"n must be at most {MAX_CHOICES}, got {num_choices}")
    max_tokens = _read_count(options, "max_completion_tokens") or _read_count(options, "max_tokens")
    return ChatRequest(_name_results(messages), _read_tools(options), num_choices, max_tokens, tuple(stop), options)


def _check_options(options: Mapping[str, Any]) -> None:
    for name, value in options.items():
        is_accepted = name in (*READ_OPTIONS, *BOOKKEEPING_OPTIONS, *REPLACED_OPTIONS)
        if not is_accepted and value != REFUSED_OPTIONS.get(name):
            raise RequestError(
                f"{name}={_quote(value)} is not supported in training, which must sample from the policy's own "
                "distribution; remove it from the agent's request"
            )


def _read_count(options: Mapping[str, Any], name: str) -> int | None:
    value = options.get(name)
    if value is not None and (type(value) is not int or value < 1):
        raise RequestError(f"{name} must be a positive integer, got {_quote(value)}")
    return value


def _read_tools(options: Mapping[str, Any]) -> Tools:
    tools = _require_objects(options.get("tools", []), "tools")
    for tool in tools:
        _require_function(tool, "a tool")
    return tuple(tools)


def _read_message(fields: Mapping[str, Any]) -> Message:
    """Keep what a template reads. A client that repeats an earlier reply adds empty fields to it."""
    role = "system" if fields.get("role") == "developer" else fields.get("role")
    if role not in ("system", "user", "assistant", "tool"):
        raise RequestError(f"the role of a message must be system, user, assistant or tool, got {_quote(role)}")

    message = Message(role=role, content=_read_text(fields.get("content")))
    if reasoning := fields.get("reasoning_content") or fields.get("reasoning"):
        message["reasoning_content"] = _read_text(reasoning)
    if calls := fields.get("tool_calls"):
        message["tool_calls"] = list(map(_read_call, _require_objects(calls, "tool_calls")))
    if role == "tool":
        message["tool_call_id"] = str(fields.get("tool_call_id") or "")
        message["name"] = str(fields.get("name") or "")
    return message


def _read_text(content: Any) -> str:
    if not isinstance(content, str):
        parts = _require_objects([] if content is None else content, "content")
        for part in parts:
            if part.get("type") != "text" or not isinstance(part.get("text"), str):
                raise RequestError(f"an agent can send only text, but a part has the type {_quote(part.get('type'))}")
        content = "\n".join(part["text"] for part in parts)
    return content.encode("utf-8", "replace").decode()  # A tokenizer refuses half of a surrogate pair.


def _read_call(call: Mapping[str, Any]) -> dict[str, Any]:
    function = _require_function(call, "a tool call")
    arguments = function.get("arguments") or {}
    try:
        arguments = json.loads(arguments) if isinstance(arguments, str) else arguments
    except ValueError as error:
        raise RequestError(f"the arguments of a tool call are not valid JSON: {_quote(arguments)}") from error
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
        raise RequestError(f"{kind} must have a function with a name, got {_quote(item)}")
    return function


def _require_objects(value: Any, name: str) -> list[dict[str, Any]]:
    if not isinstance(value, list) or not all(isinstance(item, dict) for item in value):
        raise RequestError(f"{name} must consist of JSON objects, got {_quote(value)}")
    return value


def _quote(value: Any) -> str:
    return f"{json.dumps(value):.80}"


def build_completion(request: ChatRequest, choices: Sequence[Choice]) -> dict[str, Any]:
    """Return the body of the reply. It has token ids under the names that vLLM uses, if they were requested."""
    num_read = len(choices[0].prompt_ids)
    num_sampled = sum(len(choice.ids) for choice in choices)
    completion = {
        "id": f"chatcmpl-{uuid.uuid4().hex}",
        "object": "chat.completion",
        "created": int(time.time()),
        "model": request.options.get("model", "policy"),
        "choices": [_write_choice(request, index, choice) for index, choice in enumerate(choices)],
        "usage": {"prompt_tokens": num_read, "completion_tokens": num_sampled, "total_tokens": num_read + num_sampled},
    }
    if request.options.get("return_token_ids"):
        completion["prompt_token_ids"] = list(choices[0].prompt_ids)
    return completion


def _write_choice(request: ChatRequest, index: int, choice: Choice) -> dict[str, Any]:
    message: dict[str, Any] = dict(choice.message)
    if calls := choice.message.get("tool_calls"):
        message["content"] = message["content"] or None
        message["tool_calls"] = list(map(_write_call, calls))

    fields = {"index": index, "message": message, "finish_reason": choice.finish_reason, "logprobs": None}
    if request.options.get("logprobs"):
        as_id = bool(request.options.get("return_tokens_as_token_ids"))
        tokens = zip(choice.ids, choice.token_texts, choice.logprobs, strict=True)
        fields["logprobs"] = {"content": [describe_token(*token, as_id=as_id) for token in tokens]}
    if request.options.get("return_token_ids"):
        fields["token_ids"] = list(choice.ids)
    return fields


def _write_call(call: Mapping[str, Any]) -> dict[str, Any]:
    function = call["function"]
    return {**call, "function": function | {"arguments": json.dumps(function["arguments"], ensure_ascii=False)}}

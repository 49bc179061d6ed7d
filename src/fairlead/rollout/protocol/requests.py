"""Reads the options of a request. Each one is used, is reported as having no effect, or is refused."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any

from fairlead.rollout.protocol.conversation import read_messages, read_tools
from fairlead.rollout.protocol.fields import RequestError, quote, read_count, read_object, require_range
from fairlead.types import Message, Prompt, Tools

MAX_CHOICES = 128
MAX_TOP_LOGPROBS = 20
MAX_STOPS = 256
MAX_STOP_LENGTH = 500
"""The sampler searches for each stop string after each token, while the other replies of its batch wait."""
MAX_NAME_LENGTH = 1000
"""Each chunk of a stream repeats the model's name."""
RANGES = {
    "temperature": (0, 2),
    "top_p": (0, 1),
    "min_p": (0, 1),
    "frequency_penalty": (-2, 2),
    "presence_penalty": (-2, 2),
    "repetition_penalty": (0.01, 100),
}
INTEGER_RANGES = {"top_k": (-1, 2**31), "seed": (-(2**63), 2**64), "top_logprobs": (0, MAX_TOP_LOGPROBS)}
SWITCHES = ("stream", "logprobs", "parallel_tool_calls", "return_token_ids", "return_tokens_as_token_ids")
OTHER_OPTIONS = ("model", "n", "stop", "max_tokens", "max_completion_tokens", "stream_options", "logit_bias")
CHAT_OPTIONS = ("messages", "tools", "tool_choice", "response_format", "chat_template_kwargs")

_KEEPS_NO_RECORDS = "this server keeps no records of requests"
HARMLESS_OPTIONS = {
    **dict.fromkeys(("user", "metadata", "store", "safety_identifier"), _KEEPS_NO_RECORDS),
    **dict.fromkeys(
        ("service_tier", "prompt_cache_key", "prompt_cache_retention", "prompt_cache_options", "prediction"),
        "it would only change the speed or the price of a reply",
    ),
    "reasoning_effort": "the chat template decides how the model reasons; pass its arguments as chat_template_kwargs",
    "verbosity": "only the prompt can ask this model for a shorter or a longer reply",
}
"""The options that a reply is valid without, each with the reason why it has no effect."""
NEUTRAL_VALUES: dict[str, object] = {"modalities": ["text"], "best_of": 1, "echo": False, "store": False}
"""These values ask for what happens anyway, and so does an empty list or object."""


@dataclass(frozen=True, slots=True)
class Structure:
    """The form that a reply must have: JSON that follows ``schema``, or calls of ``tools``."""

    schema: Mapping[str, Any] | None
    tools: Tools
    allows_several_calls: bool
    is_strict: bool
    """Whether a keyword of ``schema`` that cannot be enforced is an error. A tool has its own `strict` field."""


@dataclass(frozen=True, slots=True)
class ChatRequest:
    """A request of any route, in the terms of chat completions."""

    options: Mapping[str, Any]
    """All fields of the request that are not null."""
    num_choices: int
    max_tokens: int | None
    stop: tuple[str, ...]
    ignored: Mapping[str, str]
    """The options that have no effect, each with the reason."""
    messages: tuple[Message, ...] = ()
    tools: Tools = ()
    images: Mapping[str, bytes] = field(default_factory=dict[str, bytes])
    """The file of each image in the messages, by the digest of its marker."""
    structure: Structure | None = None
    raw_prompt: str | tuple[int, ...] | None = None
    """The text or the tokens that /v1/completions continues, without any template."""

    @property
    def prompt(self) -> Prompt:
        return Prompt(self.messages, tools=self.tools)


def read_sampling_options(options: Mapping[str, Any], own_options: tuple[str, ...]) -> ChatRequest:
    """Return a request without a prompt. ``own_options`` are those that the caller reads."""
    ignored: dict[str, str] = {}
    for name, value in options.items():
        if name in RANGES:
            require_range(value, name, *RANGES[name])
        elif name in INTEGER_RANGES:
            require_range(value, name, *INTEGER_RANGES[name], is_integer=True)
        elif name in SWITCHES:
            if not isinstance(value, bool):
                raise RequestError(f"{name} must be true or false, got {quote(value)}")
        elif name in (*OTHER_OPTIONS, *own_options) or value in (NEUTRAL_VALUES.get(name), [], {}):
            continue
        elif name in HARMLESS_OPTIONS:
            ignored[name] = HARMLESS_OPTIONS[name]
        else:
            raise RequestError(f"{name:.80}={quote(value)} is not supported; remove it from the request")

    if options.get("top_logprobs") and not options.get("logprobs"):
        raise RequestError("top_logprobs needs logprobs=true")
    for token, bias in read_object(options.get("logit_bias", {}), "logit_bias").items():
        require_range(bias, f"logit_bias[{token}]", -100, 100)
    for name, value in read_object(options.get("stream_options", {}), "stream_options").items():
        if value and name != "include_usage":
            ignored[f"stream_options.{name:.80}"] = "this server reads only include_usage"

    if len(str(options.get("model"))) > MAX_NAME_LENGTH:
        raise RequestError(f"model must have at most {MAX_NAME_LENGTH:,} characters, got {quote(options['model'])}")

    num_choices = options.get("n", 1)
    require_range(num_choices, "n", 1, MAX_CHOICES, is_integer=True)
    max_tokens = read_count(options, "max_completion_tokens") or read_count(options, "max_tokens")
    return ChatRequest(options, num_choices, max_tokens, _read_stop(options.get("stop", [])), ignored)


def _read_stop(value: Any) -> tuple[str, ...]:
    stop = value if isinstance(value, list) else [value]
    if not all(isinstance(text, str) and text for text in stop):
        raise RequestError(f"stop must be one or several non-empty strings, got {quote(value)}")
    if len(stop) > MAX_STOPS:
        raise RequestError(f"stop has {len(stop):,} strings, and the limit is {MAX_STOPS}; send fewer")
    if (length := max(map(len, stop), default=0)) > MAX_STOP_LENGTH:
        raise RequestError(f"a stop string has {length:,} characters, and the limit is {MAX_STOP_LENGTH}; shorten it")
    return tuple(stop)


def read_chat_request(options: Mapping[str, Any]) -> ChatRequest:
    """Raises RequestError if the request is malformed, or has an option that is not supported."""
    request = read_sampling_options(options, CHAT_OPTIONS)
    messages, images = read_messages(options.get("messages"))
    if arguments := options.get("chat_template_kwargs"):
        messages[0]["chat_template_kwargs"] = read_object(arguments, "chat_template_kwargs")

    tools = () if options.get("tool_choice") == "none" else read_tools(options.get("tools", []))
    structure = _read_structure(options, tools)
    if structure is not None and messages[-1]["role"] == "assistant":
        raise RequestError("with response_format or a forced tool_choice, the last message cannot be the assistant's")

    ignored = dict(request.ignored)
    if structure is None and any(tool["function"].get("strict") for tool in tools):
        ignored["tools.strict"] = "arguments are enforced only with response_format or a forced tool_choice"
    if images and any(map(_asks_for_detail, options["messages"])):
        ignored["image_url.detail"] = "images get the resolution that the model was trained with"
    return replace(request, messages=messages, tools=tools, images=images, structure=structure, ignored=ignored)


def _asks_for_detail(message: Mapping[str, Any]) -> bool:
    parts = message["content"] if isinstance(message.get("content"), list) else []
    locations = [part["image_url"] for part in parts if isinstance(part.get("image_url"), dict)]
    return any(location.get("detail") not in (None, "auto") for location in locations)


def _read_structure(options: Mapping[str, Any], tools: Tools) -> Structure | None:
    """With a schema and tools, the model may still call a tool instead of answering, as in OpenAI's API."""
    schema, is_strict = _read_schema(read_object(options.get("response_format", {"type": "text"}), "response_format"))
    allows_several = options.get("parallel_tool_calls", True)
    match options.get("tool_choice", "auto"):
        case "auto" | "none":
            return None if schema is None else Structure(schema, tools, allows_several, is_strict)
        case "required":
            forced = tools
        case {"type": "function", "function": {"name": str(name)}}:
            forced = tuple(tool for tool in tools if tool["function"]["name"] == name)
            allows_several = False
        case other:
            raise RequestError(f"tool_choice must be auto, none, required or one function, got {quote(other)}")

    if not forced:
        raise RequestError(f"tool_choice={quote(options['tool_choice'])}, but the request has no such tool")
    return Structure(None, forced, allows_several, is_strict)


def _read_schema(response_format: Mapping[str, Any]) -> tuple[Mapping[str, Any] | None, bool]:
    """Return the schema of the answer, if it has one, and whether it is strict."""
    match response_format:
        case {"type": "text"}:
            return None, False
        case {"type": "json_object"}:
            return {"type": "object"}, False
        case {"type": "json_schema", "json_schema": {"schema": dict(schema)} as described}:
            return schema, bool(described.get("strict"))
    raise RequestError(
        f"response_format must have the type text, json_object, or json_schema with a schema; got "
        f"{quote(response_format)}"
    )

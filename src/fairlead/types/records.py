"""The record types of a data set, one for each kind of training data."""

from __future__ import annotations

import json
import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NotRequired, TypedDict, cast


class _Turns(bytes):
    """A conversation, encoded as a JSON list that alternates between role and content."""

    __slots__ = ()


class _Packed:
    """A descriptor that stores non-ASCII strings and text-only conversations as UTF-8, which halves their size.

    The value is decoded on every access.
    """

    def __init__(self, slot: Any) -> None:
        self._slot = slot

    def __get__(self, record: object, owner: type | None = None) -> Any:
        if record is None:
            return self
        stored = self._slot.__get__(record, owner)
        if type(stored) is bytes:
            return stored.decode("utf-8", "surrogatepass")
        if type(stored) is _Turns:
            texts = iter(json.loads(stored.decode("utf-8", "surrogatepass")))
            return tuple({"role": role, "content": content} for role, content in zip(texts, texts, strict=True))
        return stored

    def __set__(self, record: object, value: Any) -> None:
        if isinstance(value, str) and not value.isascii():
            packed = value.encode("utf-8", "surrogatepass")
            value = packed if len(packed) < sys.getsizeof(value) else value
        elif type(value) is tuple and value and all(map(_is_text, cast("tuple[Any, ...]", value))):
            turns = cast("tuple[Message, ...]", value)
            texts = [text for turn in turns for text in (turn["role"], turn["content"])]
            value = _Turns(json.dumps(texts, ensure_ascii=False).encode("utf-8", "surrogatepass"))
        self._slot.__set__(record, value)


def _is_text(turn: Any) -> bool:
    """Return whether ``turn`` is a message with only a role and text content."""
    message = cast("dict[str, Any]", turn)
    return type(turn) is dict and len(message) == 2 and type(message.get("role")) is type(message.get("content")) is str


def _pack_fields[R](*names: str) -> Callable[[type[R]], type[R]]:
    """Store these fields of a slotted dataclass compactly, because a data set can have millions of records."""

    def decorate(record: type[R]) -> type[R]:
        for name in names:
            setattr(record, name, _Packed(getattr(record, name)))
        return record

    return decorate


class Message(TypedDict):
    """One turn of a conversation. ``role`` is system, user, assistant or tool."""

    role: str
    content: str
    reasoning_content: NotRequired[str]
    """The assistant's reasoning before its response, if the data set stores it separately."""
    tool_calls: NotRequired[list[dict[str, Any]]]
    """Tool calls in the format of transformers' chat templates: {"type": "function", "function": {"name",
    "arguments"}}.
    """
    counts: NotRequired[bool]
    """False for an assistant turn that is only context and is excluded from the loss."""
    tool_call_id: NotRequired[str]
    name: NotRequired[str]
    """In a tool turn, ``tool_call_id`` and ``name`` identify the call that it responds to."""
    branch: NotRequired[int]
    """In an agent's transcript: a new branch begins here, after this many messages of the previous call."""
    chat_template_kwargs: NotRequired[dict[str, Any]]
    """In the first turn: the row's own template arguments. They are stored here so that they stay with the prompt."""


PAIR_TEMPLATE = "pair"
"""The template of encoders, which read prompt and response as a text pair."""

Conversation = str | Sequence[Message]
"""A prompt: plain text (one user turn), or the turns before the response."""

Response = str | Message | tuple[Message, ...]
"""What the assistant did after a prompt.

A turn with nothing but text is a string, and a turn with tool calls or separate reasoning is a `Message`. Several
turns, with the tool results and user turns between them, are a tuple that begins and ends with the assistant.
`list_turns` gives the turns of any response, and `build_response` is its inverse.
"""


@_pack_fields("text")
@dataclass(frozen=True, slots=True)
class Text:
    """Plain text. Every token is trained on."""

    text: str


Tools = tuple[Mapping[str, Any], ...]
"""Function descriptions in JSON Schema, which are passed to the chat template."""


@_pack_fields("prompt", "response")
@dataclass(frozen=True, slots=True)
class Demonstration:
    """A response to imitate."""

    prompt: Conversation
    response: Response
    tools: Tools = ()
    finished: bool = True
    """False for a truncated response, which gets no end token."""


@_pack_fields("prompt", "chosen", "rejected")
@dataclass(frozen=True, slots=True)
class Preference:
    """Two responses to one prompt. ``margin`` is how much better ``chosen`` is, in reward units."""

    prompt: Conversation
    chosen: Response
    rejected: Response
    margin: float | None = None
    tools: Tools = ()
    finished: tuple[bool, bool] = (True, True)
    """For (chosen, rejected): False for a truncated response, which gets no end token."""


@_pack_fields("prompt", "responses")
@dataclass(frozen=True, slots=True)
class Ranking:
    """Responses to one prompt, best first.

    ``scores``, if present, has one entry per response in descending order, and equal scores are ties. A record with
    a single response is a rating.
    """

    prompt: Conversation
    responses: tuple[Response, ...]
    scores: tuple[float, ...] | None = None
    attributes: Mapping[str, tuple[float | None, ...]] = field(default_factory=dict[str, tuple[float | None, ...]])
    """Each response's score per attribute, such as helpful or harmless. None marks a missing score."""
    tools: Tools = ()


@_pack_fields("prompt", "response")
@dataclass(frozen=True, slots=True)
class Labelled:
    """One response and whether it is good. The prompt may be empty, as for a review and its sentiment."""

    prompt: Conversation
    response: Response
    label: bool
    finished: bool = True
    """False for a truncated response, which gets no end token."""
    tools: Tools = ()


@_pack_fields("prompt")
@dataclass(frozen=True, slots=True)
class Prompt:
    """A prompt to sample from. ``columns`` are the row's other fields, which are passed to the reward."""

    prompt: Conversation
    columns: Mapping[str, Any] = field(default_factory=dict[str, Any])
    tools: Tools = ()
    answer: Response | None = field(default=None, compare=False)
    """A good response, if the row has one. Evaluation reports the policy's perplexity on it."""
    place: str = field(default="", compare=False, repr=False)
    """The file and line of the row, for errors about its columns."""
    prompt_fields: Mapping[str, Any] = field(default_factory=dict[str, Any], compare=False, repr=False)
    """The row's fields that ``prompt`` was built from, for TRL functions. Empty if it is the field `prompt`."""


Record = Text | Demonstration | Preference | Ranking | Labelled | Prompt

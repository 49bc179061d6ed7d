"""Turns sampled tokens into the message that a client receives. Rewards and metrics see the same text."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import cache
from typing import NamedTuple

from fairlead.data.rendering.reasoning import CLOSE, OPEN
from fairlead.data.rendering.render import Renderer
from fairlead.errors import DataError
from fairlead.rollout.episodes.turn_format import TurnFormat
from fairlead.rollout.protocol.requests import ChatRequest
from fairlead.rollout.sampling.grammars import open_vocabulary
from fairlead.rollout.sampling.responses import SampledTokens
from fairlead.types import Message, Prompt, Rollout


class Token(NamedTuple):
    id: int
    text: str
    """Bytes that are only a part of a character are escaped, as in the OpenAI API."""
    content: bytes
    """The bytes that the token adds to the reply. They are empty for an end token."""
    logprob: float


@dataclass(frozen=True, slots=True)
class Choice:
    """One finished reply."""

    message: Message
    finish_reason: str
    prompt_ids: Sequence[int]
    ids: Sequence[int]
    logprobs: Sequence[Sequence[Token]] = ()
    """If they were requested: the sampled token of each position, and then the most likely ones."""
    is_malformed: bool = False
    """Whether the reply tries to call a tool and fails."""
    is_whole: bool = True
    """False if a stop string or a tool call was removed."""
    num_reasoning_tokens: int = 0


class Progress(NamedTuple):
    """The part of an unfinished reply that can no longer change."""

    choice: int
    reasoning: str
    content: str


def read_choice(
    request: ChatRequest, prompt: Prompt, turn: Rollout, sampled: SampledTokens, format: TurnFormat, ids: Iterator[str]
) -> Choice:
    """Return the reply to a request. ``prompt`` is what the template has rendered, and ``ids`` name the tool calls."""
    renderer = format.renderer
    message, calls = format.read_turn(prompt, turn.response_ids, turn.finished)
    is_whole = not sampled.stopped
    if calls:
        if request.options.get("parallel_tool_calls") is False and len(calls) > 1:
            calls = calls[:1]
            is_whole = False
        message["tool_calls"] = [call.as_message_field(next(ids)) for call in calls]
    else:
        reasoning, content = renderer.split_reasoning(prompt, turn.text, finished=turn.finished and is_whole)
        message = Message(role="assistant", content=content)
        if reasoning:
            message["reasoning_content"] = reasoning

    reason = "tool_calls" if calls else "stop" if turn.finished and not sampled.is_broken else "length"
    logprobs = describe_tokens(renderer, sampled) if request.options.get("logprobs") else ()
    num_reasoning_tokens = _count_reasoning_tokens(renderer, turn.response_ids, message.get("reasoning_content", ""))
    return Choice(
        message, reason, turn.prompt_ids, turn.response_ids, logprobs, calls is None, is_whole, num_reasoning_tokens
    )


def _count_reasoning_tokens(renderer: Renderer, ids: Sequence[int], reasoning: str) -> int:
    """Return the length of the shortest beginning of a reply that has all of its reasoning."""
    return (
        bisect_left(range(len(ids)), True, key=lambda size: reasoning in renderer.text(ids[:size])) if reasoning else 0
    )


def describe_tokens(renderer: Renderer, sampled: SampledTokens) -> list[list[Token]]:
    positions = sampled.alternatives or [[pair] for pair in zip(sampled.ids, sampled.logprobs, strict=True)]
    tokenizer = renderer.tokenizer
    try:
        vocabulary = open_vocabulary(tokenizer)
    except DataError:  # llguidance reads every kind of tokenizer whose tokens can be parts of characters.
        vocabulary = None

    @cache
    def spell(token: int) -> tuple[str, bytes]:
        """Decoding loses the leading space of a text's first token, and replaces half a character."""
        if vocabulary is None or token >= vocabulary.vocab_size:
            content = tokenizer.decode([token, token]).removeprefix(tokenizer.decode([token])).encode()
        else:
            content = vocabulary.decode_bytes([token])
        return content.decode(errors="backslashreplace"), b"" if token in renderer.structural else content

    return [[Token(token, *spell(token), logprob) for token, logprob in pairs] for pairs in positions]


def cut_unsettled(text: str, markers: Iterable[str]) -> str:
    """Cut a growing text before the first marker, or before an ending that may become one or is half a character."""
    text = text.rstrip("\ufffd")
    end = len(text)
    for marker in markers:
        if (start := text.find(marker)) < 0:
            start = text.find(marker[0], max(0, len(text) - len(marker)))
            while start >= 0 and not marker.startswith(text[start:]):
                start = text.find(marker[0], start + 1)
        end = min(end, start) if start >= 0 else end
    return text[:end]


def split_unfinished(renderer: Renderer, text: str, *, is_opened: bool) -> tuple[str, str]:
    """Return the reasoning and the content so far. ``is_opened`` is true if the prompt has begun the reasoning."""
    format = renderer.reasoning_format
    opening, closing = format.tags
    if any(tag.startswith(text.lstrip()) for tag in (opening, OPEN)):
        return "", ""

    parts = format.split(text, is_opened=is_opened)
    if parts is None and not is_opened:
        return "", text.rstrip()
    if parts is not None and parts.is_closed:
        return parts.reasoning.strip(), parts.answer.strip()
    return cut_unsettled(text if parts is None else parts.reasoning, (closing, CLOSE)).strip(), ""

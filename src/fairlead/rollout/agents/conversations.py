"""Turns the calls of one episode into tokens, and joins them into one rollout.

A call that repeats an earlier call and its reply continues their tokens, so a reply is never tokenised again. Any other
call is rendered whole, and becomes a branch.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import takewhile
from typing import Any

from fairlead.data.rendering.render import Renderer
from fairlead.data.rendering.tool_calls import ToolCall
from fairlead.errors import DataError
from fairlead.rollout.episodes.turn_format import TurnFormat
from fairlead.rollout.protocol.requests import ChatRequest
from fairlead.rollout.sampling.controls import Controls
from fairlead.types import Insert, Message, Rollout


@dataclass(eq=False, slots=True)
class Call:
    """One request for one reply."""

    request: ChatRequest
    prompt_ids: tuple[int, ...]
    parent: Call | None
    """The call whose tokens this one continues."""
    num_earlier: int
    """The number of calls that had their reply when this one arrived. Concurrent calls have the same."""
    controls: Controls | None = None
    turn: Rollout | None = None
    reply: Message | None = None
    can_continue: bool = True
    """False if the agent has not received the whole turn, because a stop string or a tool call was removed."""

    @property
    def ids(self) -> tuple[int, ...]:
        return self.prompt_ids + (self.turn.response_ids if self.turn else ())

    @property
    def root(self) -> Call:
        call = self
        while call.parent is not None:
            call = call.parent
        return call


def count_common(first: Sequence[Any], second: Sequence[Any]) -> int:
    """Return the length of the common prefix."""
    differences = (index for index, (a, b) in enumerate(zip(first, second, strict=False)) if a != b)
    return next(differences, min(len(first), len(second)))


def encode_request(request: ChatRequest, answered: Sequence[Call], renderer: Renderer, format: TurnFormat) -> Call:
    """Return a call for a request. Raises DataError if the template rejects its messages."""
    if (parent := _find_parent(request, answered)) is not None:
        with suppress(DataError):  # The template may accept the messages in their real context.
            return Call(request, _continue_tokens(parent, request, renderer, format), parent, len(answered))

    (ids,) = renderer.prompt_ids([format.escape_results(request.prompt)])
    return Call(request, ids, None, len(answered))


def _find_parent(request: ChatRequest, answered: Sequence[Call]) -> Call | None:
    """Return the latest call that the request repeats with its reply, and follows with results or user messages."""
    messages = request.messages
    index = len(messages) - 1
    while index >= 0 and messages[index]["role"] in ("tool", "user"):
        index -= 1
    if index < 0:
        return None

    for call in reversed(answered):
        is_repeated = call.request.messages == messages[:index] and call.request.tools == request.tools
        if is_repeated and call.can_continue and call.reply and _summarize(call.reply) == _summarize(messages[index]):
            return call
    return None


def _summarize(reply: Message) -> tuple[Any, ...]:
    """An agent that leaves out the reasoning has rewritten its history: a server would not show it to the model."""
    calls = [call["function"] for call in reply.get("tool_calls", ())]
    return reply["role"], reply["content"].strip(), reply.get("reasoning_content", "").strip(), calls


def _continue_tokens(parent: Call, request: ChatRequest, renderer: Renderer, format: TurnFormat) -> tuple[int, ...]:
    replies = request.messages[len(parent.request.messages) + 1 :]
    results = takewhile(lambda message: message["role"] == "tool", replies)
    calls = [ToolCall(result.get("name", ""), {}) for result in results]
    end = () if parent.ids[-1] in renderer.ends else (renderer.eos,)
    return parent.ids + end + format.write_replies(request.prompt, calls, replies)


def sort_by_time(calls: Sequence[Call]) -> list[Call]:
    """Concurrent calls are ordered by their tokens, because the order of their arrival varies."""
    return sorted(calls, key=lambda call: (call.num_earlier, call.ids))


def sort_by_row(calls: Sequence[Call]) -> list[Call]:
    """Make the calls that continue one another adjacent. The row with the last call comes last."""
    rows: dict[Call | None, list[Call]] = {}  # Each row is stored under its last call.
    for call in sort_by_time(calls):
        rows[call] = [*rows.pop(call.parent, []), call]
    return [call for row in rows.values() for call in row]


def lay_out(calls: Sequence[Call]) -> tuple[tuple[int, ...], tuple[Insert, ...]]:
    """Return the prompt that all calls share, and the inserts that give each one's reply its own context."""
    first = calls[0].prompt_ids
    prompt = first[: min(count_common(first, call.prompt_ids) for call in calls)]

    inserts: list[Insert] = []
    conversation = prompt
    num_sampled = 0
    for call in calls:
        num_kept = count_common(conversation, call.prompt_ids)
        added = call.prompt_ids[num_kept:]
        if num_kept < len(conversation):
            inserts.append((num_sampled, added, len(conversation) - num_kept))
        elif added or num_sampled:
            inserts.append((num_sampled, added))
        conversation = call.ids
        num_sampled += len(conversation) - len(call.prompt_ids)
    return prompt, tuple(inserts)


def write_transcript(calls: Sequence[Call]) -> list[Message]:
    """Return the messages after those of the first request, in the order of time. Each call adds what is new in it."""
    transcript: list[Message] = []
    previous = calls[0].request.messages
    for call in calls:
        assert call.reply is not None
        messages = call.request.messages
        num_kept = count_common(list(map(_summarize, previous)), list(map(_summarize, messages)))

        added = [each.copy() for each in (*messages[num_kept:], call.reply)]
        for message in added[:-1]:
            if message["role"] == "assistant":
                message["counts"] = False
        if num_kept < len(previous):
            added[0]["branch"] = num_kept
        transcript += added
        previous = (*messages, call.reply)
    return transcript


def count_tool_calls(calls: Sequence[Call]) -> Counter[str]:
    return Counter(calls=sum(len(call.reply.get("tool_calls", ())) for call in calls if call.reply))

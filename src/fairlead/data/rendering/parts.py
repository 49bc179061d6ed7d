"""Splits a sampled response into its reasoning, its tool calls and its final answer."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from functools import lru_cache
from typing import Any

from fairlead.data.rendering.reasoning import CLOSE
from fairlead.data.rendering.render import Renderer
from fairlead.data.rendering.tool_calls import find_call_syntax
from fairlead.types import Rollout

_find_call_syntax = lru_cache(maxsize=2)(find_call_syntax)


@dataclass(frozen=True, slots=True)
class ResponseParts:
    reasoning: str
    reply: str
    """Everything after the reasoning, including the markup of tool calls."""
    answer: str
    """The reply without tool calls."""
    calls: tuple[Mapping[str, Any], ...] = ()
    """The `name` and the `arguments` of each tool call, in all turns."""


def split_response(rollout: Rollout, renderer: Renderer) -> ResponseParts:
    """Return the parts of a response. In an episode, the texts are those of the last turn."""
    if rollout.reply_start is None:
        reasoning, reply = renderer.split_reasoning(rollout.prompt, rollout.text, finished=rollout.finished)
    else:
        block = rollout.text[: rollout.reply_start]
        tagged = renderer.reasoning_format.split(block, is_opened=True)
        reasoning = (tagged.reasoning if tagged else block).strip()
        reply = rollout.text[rollout.reply_start :]
    if rollout.episode is not None:
        turns = [turn for turn in rollout.episode.messages if turn["role"] == "assistant" and "counts" not in turn]
        calls = tuple(call["function"] for turn in turns for call in turn.get("tool_calls", ()))
        ends_with_call = bool(turns and turns[-1].get("tool_calls"))
        return ResponseParts(reasoning, reply, turns[-1]["content"] if ends_with_call else reply, calls)
    syntax = _find_call_syntax(renderer) if rollout.prompt.tools else None
    if syntax is not None:
        text, parsed = syntax.parse(reply, rollout.prompt.tools)
        if parsed:
            return ResponseParts(reasoning, reply, text.strip(), tuple(call._asdict() for call in parsed))
    return ResponseParts(reasoning, reply, reply)


def remove_reasoning(rollouts: Sequence[Rollout], renderer: Renderer) -> list[Rollout]:
    """Return rollouts whose `text` is only their reply, for a model that scores text."""
    return [replace(rollout, text=split_response(rollout, renderer).reply, reply_start=0) for rollout in rollouts]


def find_reply_start(ids: Sequence[int], renderer: Renderer) -> int:
    """Return the position of the first token after a reasoning block, or the length if the block is not closed."""
    tags = (renderer.reasoning_format.tags[1], CLOSE)

    def has_reply_begun(position: int) -> bool:
        text = renderer.text(ids[: position + 1])
        return any(text.partition(tag)[2].strip() for tag in tags)

    return bisect_left(range(len(ids)), True, key=has_reply_begun)

"""The route /v1/responses: its replies, and the events of its streams."""

from __future__ import annotations

import json
import time
import uuid
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import count
from typing import Any

from fairlead.rollout.protocol.completions import Event, write_logprobs, write_message
from fairlead.rollout.protocol.replies import Choice, Progress
from fairlead.rollout.protocol.requests import read_chat_request
from fairlead.rollout.protocol.response_requests import History, translate_request

_REPEATED_OPTIONS: dict[str, object] = {
    **dict.fromkeys(("instructions", "max_output_tokens", "previous_response_id", "temperature", "top_p")),
    "parallel_tool_calls": True,
    "store": True,
    "text": {"format": {"type": "text"}},
    "tool_choice": "auto",
    "tools": [],
}
"""A response repeats these options of its request, which have these defaults."""
_PART_TYPES = {"reasoning": "reasoning_text", "message": "output_text"}


class Response:
    """One request to /v1/responses. Raises RequestError if it is invalid."""

    def __init__(self, options: Mapping[str, Any], model: str, history: History) -> None:
        chat_options, self._conversation, ignored = translate_request(options, history)
        request = read_chat_request(chat_options)
        self.request = replace(request, ignored={**request.ignored, **ignored})
        self._history = history

        self._key = uuid.uuid4().hex
        self._head: Event = {
            "id": f"resp_{self._key}",
            "object": "response",
            "created_at": int(time.time()),
            "model": options.get("model", model),
            "error": None,
            "incomplete_details": None,
            **{name: options.get(name, default) for name, default in _REPEATED_OPTIONS.items()},
        }
        self._has_started = False
        self._sent: dict[str, str] = {}
        """The text that the stream has sent of its reasoning and of its message, in the order of the output."""
        self._num_closed = 0
        self._sequence = count()

    def write_reply(self, choices: Sequence[Choice]) -> Event:
        (choice,) = choices
        message = write_message(choice)
        output: list[Event] = []
        if reasoning := self._sent.get("reasoning") or message.get("reasoning_content"):
            output.append(self._write_item("reasoning", reasoning))
        if message["content"] is not None:
            output.append(self._write_item("message", message["content"], write_logprobs(self.request, choice)))
        for index, call in enumerate(message.get("tool_calls", ())):
            identity = {"type": "function_call", "id": f"fc_{self._key}_{index}", "call_id": call["id"]}
            output.append(identity | call["function"] | {"status": "completed"})

        reply = self._head | {"status": "completed", "output": output, "usage": _count_tokens(choice)}
        if choice.finish_reason == "length":
            reply |= {"status": "incomplete", "incomplete_details": {"reason": "max_output_tokens"}}

        if self._head["store"]:
            self._history.add(reply["id"], "reply", reply)
            self._history.add(reply["id"], "conversation", [*self._conversation, message])
            for item in output:
                self._history.add(item["id"], "item", item)
        return reply

    def write_progress(self, progress: Progress) -> Iterator[Event]:
        yield from self._start()
        for kind, text in (("reasoning", progress.reasoning), ("message", progress.content)):
            if text:
                yield from self._extend_item(kind, text)

    def write_ending(self, choices: Sequence[Choice]) -> Iterator[Event]:
        message = choices[0].message
        yield from self.write_progress(Progress(0, message.get("reasoning_content", ""), message["content"]))

        reply = self.write_reply(choices)
        for index, item in list(enumerate(reply["output"]))[self._num_closed :]:
            if item["type"] == "function_call":
                yield from _write_call_events(index, item)
            else:
                yield from self._extend_item(item["type"], item["content"][0]["text"])
                yield from self._close_item(item)
        yield {"type": f"response.{reply['status']}", "response": reply}

    def write_failure(self, message: str) -> Event:
        failure = {"status": "failed", "output": [], "error": {"code": "server_error", "message": message}}
        return {"type": "response.failed", "response": self._head | failure}

    def encode_events(self, events: Sequence[Event], *, is_last: bool) -> str:
        numbered = (event | {"sequence_number": next(self._sequence)} for event in events)
        return "".join(f"event: {event['type']}\ndata: {json.dumps(event)}\n\n" for event in numbered)

    def _start(self) -> Iterator[Event]:
        if not self._has_started:
            self._has_started = True
            for kind in ("created", "in_progress"):
                yield {"type": f"response.{kind}", "response": self._head | {"status": "in_progress", "output": []}}

    def _write_item(self, kind: str, text: str, logprobs: Sequence[Event] = ()) -> Event:
        part: Event = {"type": _PART_TYPES[kind], "text": text}
        if kind == "reasoning":
            return {"type": kind, "id": f"rs_{self._key}", "summary": [], "content": [part]}
        part |= {"annotations": [], "logprobs": list(logprobs)}
        return {"type": kind, "id": f"msg_{self._key}", "role": "assistant", "status": "completed", "content": [part]}

    def _locate(self, item: Event) -> Event:
        return {"item_id": item["id"], "output_index": list(self._sent).index(item["type"]), "content_index": 0}

    def _extend_item(self, kind: str, text: str) -> Iterator[Event]:
        """Yield the events that bring the reasoning or the message up to ``text``."""
        empty = self._write_item(kind, "")
        if kind not in self._sent:
            if self._num_closed < len(self._sent):
                yield from self._close_item(self._write_item("reasoning", self._sent["reasoning"]))
            self._sent[kind] = ""
            opened = empty | {"status": "in_progress", "content": []}
            yield {"type": "response.output_item.added", "output_index": len(self._sent) - 1, "item": opened}
            yield {"type": "response.content_part.added", "part": empty["content"][0]} | self._locate(empty)

        if delta := text[len(self._sent[kind]) :]:
            self._sent[kind] += delta
            yield {"type": f"response.{_PART_TYPES[kind]}.delta", "delta": delta, "logprobs": []} | self._locate(empty)

    def _close_item(self, item: Event) -> Iterator[Event]:
        (part,) = item["content"]
        place = self._locate(item)
        self._num_closed += 1
        yield {"type": f"response.{part['type']}.done", "text": part["text"], "logprobs": part.get("logprobs")} | place
        yield {"type": "response.content_part.done", "part": part} | place
        yield {"type": "response.output_item.done", "output_index": place["output_index"], "item": item}


def _write_call_events(index: int, item: Event) -> Iterator[Event]:
    place = {"item_id": item["id"], "output_index": index}
    opened = item | {"arguments": "", "status": "in_progress"}
    yield {"type": "response.output_item.added", "output_index": index, "item": opened}
    yield {"type": "response.function_call_arguments.delta", "delta": item["arguments"]} | place
    yield {
        "type": "response.function_call_arguments.done",
        "name": item["name"],
        "arguments": item["arguments"],
    } | place
    yield {"type": "response.output_item.done", "output_index": index, "item": item}


def _count_tokens(choice: Choice) -> Event:
    return {
        "input_tokens": len(choice.prompt_ids),
        "input_tokens_details": {"cached_tokens": 0, "cache_write_tokens": 0},
        "output_tokens": len(choice.ids),
        "output_tokens_details": {"reasoning_tokens": choice.num_reasoning_tokens},
        "total_tokens": len(choice.prompt_ids) + len(choice.ids),
    }

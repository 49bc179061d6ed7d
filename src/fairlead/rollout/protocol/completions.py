"""The routes /v1/chat/completions and /v1/completions. Token ids have the names that vLLM uses."""

from __future__ import annotations

import json
import time
import uuid
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any

from fairlead.rollout.protocol.fields import RequestError, quote, require_range
from fairlead.rollout.protocol.replies import Choice, Progress, Token
from fairlead.rollout.protocol.requests import MAX_TOP_LOGPROBS, ChatRequest, read_chat_request, read_sampling_options

Event = dict[str, Any]


class ChatCompletion:
    """One request to /v1/chat/completions. Raises RequestError if it is invalid."""

    prefix = "chatcmpl"
    whole_object = "chat.completion"
    chunk_object = "chat.completion.chunk"

    def __init__(self, options: Mapping[str, Any], model: str) -> None:
        self.request = self._read(options)
        name = options.get("model", model)
        self._head = {"id": f"{self.prefix}-{uuid.uuid4().hex}", "created": int(time.time()), "model": name}
        self._sent: dict[int, Progress] = {}

    def _read(self, options: Mapping[str, Any]) -> ChatRequest:
        return read_chat_request(options)

    def write_reply(self, choices: Sequence[Choice]) -> Event:
        written = [
            {"index": index, "finish_reason": choice.finish_reason, "logprobs": None}
            | self._write_text(write_message(choice), "message")
            | self._write_tokens(choice)
            for index, choice in enumerate(choices)
        ]
        reply = {"object": self.whole_object, "choices": written, "usage": _count_tokens(choices)}
        return self._head | reply | self._write_prompt(choices[0])

    def write_progress(self, progress: Progress) -> Iterator[Event]:
        if any(progress[1:]) and (delta := self._take_delta(progress)):
            yield self._write_chunk(progress.choice, delta)

    def write_ending(self, choices: Sequence[Choice]) -> Iterator[Event]:
        """Yield the rest of each choice and its finish reason. The last chunk has the usage."""
        chunks: list[Event] = []
        for index, choice in enumerate(choices):
            message = write_message(choice)
            delta = self._take_delta(Progress(index, message.get("reasoning_content", ""), message["content"] or ""))
            if calls := message.get("tool_calls"):
                delta["tool_calls"] = [call | {"index": number} for number, call in enumerate(calls)]
            if delta:
                chunks.append(self._write_chunk(index, delta, self._write_tokens(choice)))
            chunks.append(self._write_chunk(index, {}, {"finish_reason": choice.finish_reason}))

        chunks[0] |= self._write_prompt(choices[0])
        if self.request.options.get("stream_options", {}).get("include_usage"):
            chunks.append(self._head | {"object": self.chunk_object, "choices": []})
        chunks[-1]["usage"] = _count_tokens(choices)
        yield from chunks

    def write_failure(self, message: str) -> Event:
        return {"error": {"message": message, "type": "server_error"}}

    def encode_events(self, events: Sequence[Event], *, is_last: bool) -> str:
        return "".join(f"data: {json.dumps(event)}\n\n" for event in events) + "data: [DONE]\n\n" * is_last

    def _take_delta(self, progress: Progress) -> Event:
        """Return what a choice has gained since its previous chunk."""
        sent = self._sent.get(progress.choice)
        delta: Event = {"role": "assistant"} if sent is None else {}
        _, reasoning, content = sent or Progress(progress.choice, "", "")
        if added_reasoning := progress.reasoning[len(reasoning) :]:
            delta["reasoning_content"] = added_reasoning
        if added_content := progress.content[len(content) :]:
            delta["content"] = added_content
        self._sent[progress.choice] = Progress(progress.choice, reasoning + added_reasoning, content + added_content)
        return delta

    def _write_chunk(self, index: int, delta: Event, details: Event | None = None) -> Event:
        choice = {"index": index, "finish_reason": None} | self._write_text(delta, "delta") | (details or {})
        return self._head | {"object": self.chunk_object, "choices": [choice]}

    def _write_text(self, message: Event, name: str) -> Event:
        return {name: message}

    def _write_prompt(self, choice: Choice) -> Event:
        return {"prompt_token_ids": list(choice.prompt_ids)} if self.request.options.get("return_token_ids") else {}

    def _write_tokens(self, choice: Choice) -> Event:
        fields: Event = {"token_ids": list(choice.ids)} if self.request.options.get("return_token_ids") else {}
        if self.request.options.get("logprobs"):
            fields["logprobs"] = {"content": write_logprobs(self.request, choice)}
        return fields


class TextCompletion(ChatCompletion):
    """One request to /v1/completions, which continues a text without a template."""

    prefix = "cmpl"
    whole_object = chunk_object = "text_completion"

    def _read(self, options: Mapping[str, Any]) -> ChatRequest:
        if "logprobs" in options:  # On this route, it is the number of alternatives.
            require_range(options["logprobs"], "logprobs", 0, MAX_TOP_LOGPROBS, is_integer=True)
            options = {**options, "logprobs": True, "top_logprobs": options["logprobs"]}
        request = read_sampling_options(options, ("prompt",))

        match options.get("prompt"):
            case str(text) | [str(text)]:
                return replace(request, raw_prompt=text)
            case [list(ids)] | list(ids) if all(type(token) is int for token in ids):
                return replace(request, raw_prompt=tuple(ids))
            case other:
                raise RequestError(f"prompt must be one text or one list of token IDs, got {quote(other)}")

    def _write_text(self, message: Event, name: str) -> Event:
        return {"text": message.get("content", "")}

    def _write_prompt(self, choice: Choice) -> Event:
        return {}

    def _write_tokens(self, choice: Choice) -> Event:
        fields = super()._write_tokens(choice) | super()._write_prompt(choice)
        if "logprobs" in fields:
            positions = fields["logprobs"]["content"]
            fields["logprobs"] = {
                "tokens": [position["token"] for position in positions],
                "token_logprobs": [position["logprob"] for position in positions],
                "top_logprobs": [self._name_alternatives(best) for _, *best in choice.logprobs],
            }
        return fields

    def _name_alternatives(self, tokens: Sequence[Token]) -> dict[str, float]:
        """Two tokens can have the same text, such as a letter and its byte. The less likely one is named by its id."""
        logprobs: dict[str, float] = {}
        for token in tokens:
            is_by_id = token.text in logprobs or self.request.options.get("return_tokens_as_token_ids")
            logprobs[f"token_id:{token.id}" if is_by_id else token.text] = token.logprob
        return logprobs


def write_message(choice: Choice) -> Event:
    """Return a reply as the API has it: arguments are a text, and a reply with only calls has no content."""
    message: Event = dict(choice.message)
    if calls := choice.message.get("tool_calls"):
        message["content"] = message["content"] or None
        message["tool_calls"] = list(map(_write_call, calls))
    return message


def _write_call(call: Mapping[str, Any]) -> Event:
    function = call["function"]
    return {**call, "function": function | {"arguments": json.dumps(function["arguments"], ensure_ascii=False)}}


def write_logprobs(request: ChatRequest, choice: Choice) -> list[Event]:
    def describe(token: Token) -> Event:
        name = f"token_id:{token.id}" if request.options.get("return_tokens_as_token_ids") else token.text
        return {"token": name, "logprob": token.logprob, "bytes": list(token.content)}

    return [describe(sampled) | {"top_logprobs": list(map(describe, best))} for sampled, *best in choice.logprobs]


def _count_tokens(choices: Sequence[Choice]) -> Event:
    num_read = len(choices[0].prompt_ids)
    num_sampled = sum(len(choice.ids) for choice in choices)
    return {"prompt_tokens": num_read, "completion_tokens": num_sampled, "total_tokens": num_read + num_sampled}

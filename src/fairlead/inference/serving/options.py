"""Makes the transformers server follow the OpenAI API: it corrects requests and replies, and rejects the rest."""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

from fairlead.errors import describe_error
from fairlead.inference.serving.token_ids import CURRENT_RECORD, TokenRecord, take_token_options
from fairlead.utils import messages
from fairlead.utils.server_guard import Application, read_body, send_as_stream, send_error, send_json

if TYPE_CHECKING:
    from fairlead.inference.serving.served import ServedModel

UNSUPPORTED: dict[str, object] = {
    "n": 1,
    "best_of": 1,
    "logprobs": False,
    "top_logprobs": 0,
    "echo": False,
    "presence_penalty": 0,
    "response_format": {"type": "text"},
    "tool_choice": "auto",
    "functions": [],
}
"""The request options that the transformers server ignores, each with the value that asks for nothing."""
RANGES = {"temperature": (0, 2), "top_p": (0, 1), "frequency_penalty": (-2, 2)}
_DONE = b"data: [DONE]\n\n"


class StopFilter:
    """Removes a stop string, and everything after it, from a text that arrives in pieces."""

    def __init__(self, stops: Sequence[str]) -> None:
        self._stops = stops
        self._pending = ""
        self.has_stopped = False

    def add(self, piece: str, *, is_last: bool) -> str:
        """Return the text that can be sent now. An ending that may begin a stop string waits for the next piece."""
        text = "" if self.has_stopped else self._pending + piece
        if starts := [text.index(stop) for stop in self._stops if stop in text]:
            self.has_stopped = True
            return text[: min(starts)]
        overlap = max(size for stop in self._stops for size in range(len(stop)) if text.endswith(stop[:size]))
        end = len(text) if is_last else len(text) - overlap
        self._pending = text[end:]
        return text[:end]

    def rewrite(self, payload: bytes) -> bytes:
        """Apply the filter to a completion, or to one chunk of a stream."""
        try:
            content = json.loads(payload)
        except ValueError:  # A stream may end with [DONE], which is not JSON.
            return payload
        for choice in content.get("choices") or ():
            parent, key = (
                (choice, "text") if "text" in choice else (choice.get("message") or choice["delta"], "content")
            )
            text = self.add(parent.get(key) or "", is_last=bool(choice.get("finish_reason")))
            if text or parent.get(key):
                parent[key] = text
            if self.has_stopped and choice.get("finish_reason"):
                choice["finish_reason"] = "stop"
        return json.dumps(content).encode()


@contextmanager
def match_stops_in_response() -> Iterator[None]:
    """Make `generate` look for stop strings only in the new tokens.

    transformers also matches across the end of the prompt. If the prompt ends with a newline, a response that begins
    with one would be cut off by a stop string of two newlines.
    """
    from transformers import StopStringCriteria
    from transformers.generation import utils

    class ResponseCriteria(StopStringCriteria):
        prompt_length: int | None = None

        def __call__(self, input_ids: Any, scores: Any, **kwargs: Any) -> Any:
            if self.prompt_length is None:  # Each request has its own instance, first called after one new token.
                self.prompt_length = input_ids.shape[1] - 1
            return super().__call__(input_ids[:, self.prompt_length :], scores, **kwargs)

    generation: Any = utils
    generation.StopStringCriteria = ResponseCriteria
    try:
        yield
    finally:
        generation.StopStringCriteria = StopStringCriteria


class CompletionOptions:
    """ASGI middleware that validates generation requests, and gives their replies the form that clients expect."""

    def __init__(self, app: Application, model: ServedModel | None = None) -> None:
        self._app = app
        self._model = model

    async def __call__(self, scope: dict[str, Any], receive: Any, send: Any) -> None:
        if scope.get("method") != "POST" or not scope["path"].endswith(("/completions", "/responses")):
            return await self._app(scope, receive, send)
        is_completion = scope["path"].endswith("/completions")
        try:
            request, record = _parse_request(await read_body(receive), scope["path"])
            request = request if self._model is None else self._model.adapt_request(request)
            request = request if is_completion else {"stream": False, **request}  # The server's default is true.
            if request.get("tools") and request.get("stream") and not is_completion:
                raise ValueError("tool calls cannot be streamed from /v1/responses; use /v1/chat/completions")
        except (ValueError, TypeError, KeyError, AttributeError) as error:
            return await send_error(send, 400, str(error) if isinstance(error, ValueError) else describe_error(error))
        CURRENT_RECORD.set(record)
        if (request.get("tools") or record) and is_completion:  # A call can only be parsed when it is complete.
            send = _finish_reply(send, request.pop("stream", False), request.get("parallel_tool_calls", True), record)
        elif request.get("stream") and is_completion:
            send = _end_stream(send)
        send = _filter_response(send, StopFilter(request["stop"])) if "stop" in request else send
        await self._forward(scope, request, receive, send)

    async def _forward(self, scope: dict[str, Any], request: dict[str, Any], receive: Any, send: Any) -> None:
        """Call the server. If its template or its generation settings reject the request, reply with HTTP 400."""
        from jinja2 import TemplateError

        body = json.dumps(request).encode()
        headers = [*_remove_length(scope["headers"]), (b"content-length", str(len(body)).encode())]
        unread = [{"type": "http.request", "body": body}]
        failure = list[dict[str, Any]]()

        async def replay() -> Any:
            return unread.pop() if unread else await receive()

        async def hold_failure(message: dict[str, Any]) -> None:
            if failure or message.get("status") == 500:
                failure.append(message)
            else:
                await send(message)

        try:
            await self._app(scope | {"headers": headers}, replay, hold_failure)
        except (TemplateError, ValueError, KeyError, TypeError) as error:
            if not failure:
                raise
            failure.clear()
            messages.get_logger().debug("a request was rejected", exc_info=error)
            await send_error(send, 400, f"the model cannot process this request: {describe_error(error)}")
        finally:
            for message in failure:
                await send(message)


def _parse_request(body: bytes, path: str) -> tuple[dict[str, Any], TokenRecord | None]:
    """Return the request without nulls and with `stop` as a list, and a record if it asks for its tokens.

    Raises ValueError for an unsupported option.
    """
    try:
        request = json.loads(body)
    except ValueError as error:
        raise ValueError(f"the request body is not valid JSON: {error}") from error
    if not isinstance(request, dict):
        raise ValueError(f"the request body must be a JSON object, got {json.dumps(request)[:40]}")
    request = {name: value for name, value in request.items() if value is not None}
    if request.get("tool_choice") == "none":
        request = {name: value for name, value in request.items() if name not in ("tools", "tool_choice")}
    record = take_token_options(request, path)
    for name, neutral in UNSUPPORTED.items():
        value = request.get(name, neutral)
        # In the legacy completions API, logprobs=0 asks for the log-probabilities of the sampled tokens.
        if value is not False if name == "logprobs" else value != neutral:
            raise ValueError(
                f"{name}={json.dumps(value)} is not supported by the transformers engine; "
                "remove it, or start the server with --engine vllm"
            )
    for name, (low, high) in RANGES.items():
        if not isinstance(value := request.get(name, low), int | float) or not low <= value <= high:
            raise ValueError(f"{name} must be a number from {low} to {high}, got {json.dumps(value)}")
    if (penalty := request.get("frequency_penalty", 0)) < 0:  # The server's repetition penalty is 1 plus this value.
        request["frequency_penalty"] = 1 / (1 - penalty) - 1
    stop = request.pop("stop", [])
    stops = stop if isinstance(stop, list) else [stop]
    if not all(isinstance(text, str) and text for text in stops):
        raise ValueError(f"stop must be a non-empty string or a list of non-empty strings, got {json.dumps(stop)}")
    return (request | {"stop": stops} if stops else request), record


def _end_stream(send: Any) -> Any:
    """Wrap ``send`` so that a successful stream ends with [DONE]."""
    is_open = False

    async def send_with_end(message: dict[str, Any]) -> None:
        nonlocal is_open
        body = message.get("body", b"")
        is_open = (is_open or message.get("status") == 200) and not body.endswith(_DONE)
        is_last = message["type"] == "http.response.body" and not message.get("more_body")
        await send(message | {"body": body + _DONE} if is_open and is_last else message)

    return send_with_end


def _finish_reply(send: Any, is_streamed: bool, allows_parallel: bool, record: TokenRecord | None) -> Any:
    """Wrap ``send`` so that a complete reply has the requested calls and tokens, and is streamed if requested."""
    status = 0
    body = b""

    async def send_reply(message: dict[str, Any]) -> None:
        nonlocal status, body
        status = message.get("status", status)
        body = body + message.get("body", b"")
        if status != 200:
            return await send(message)
        if message["type"] != "http.response.body" or message.get("more_body"):
            return None
        reply = json.loads(body)
        (choice,) = reply["choices"]
        turn = choice.get("message", {})
        if calls := turn.get("tool_calls"):
            turn |= {"content": turn.get("content") or None, "tool_calls": calls if allows_parallel else calls[:1]}
        if record is not None:
            record.add_to(reply)
        return await (send_as_stream(send, reply) if is_streamed else send_json(send, 200, reply))

    return send_reply


def _remove_length(headers: Sequence[tuple[bytes, bytes]]) -> list[tuple[bytes, bytes]]:
    return [(name, value) for name, value in headers if name != b"content-length"]


def _filter_response(send: Any, stop_filter: StopFilter) -> Any:
    """Wrap ``send`` so that the filter is applied to a JSON body, or to each server-sent event."""
    buffer = b""

    async def send_filtered(message: dict[str, Any]) -> None:
        nonlocal buffer
        if message["type"] == "http.response.start":
            return await send(message | {"headers": _remove_length(message["headers"])})
        *events, buffer = (buffer + message.get("body", b"")).split(b"\n\n")
        body = b"".join(
            (b"data: " + stop_filter.rewrite(event[6:]) if event.startswith(b"data: ") else event) + b"\n\n"
            for event in events
        )
        await send(message | {"body": body if message.get("more_body") else body + stop_filter.rewrite(buffer)})

    return send_filtered

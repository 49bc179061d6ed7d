"""Answers HTTP requests in the OpenAI API with the replies of a backend."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncGenerator, Callable, Iterable, Sequence
from contextlib import aclosing
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from fairlead.errors import describe_error
from fairlead.rollout.protocol.completions import ChatCompletion, Event, TextCompletion
from fairlead.rollout.protocol.fields import RequestError, read_options
from fairlead.rollout.protocol.replies import Choice, Progress
from fairlead.rollout.protocol.requests import ChatRequest
from fairlead.rollout.protocol.response_requests import History
from fairlead.rollout.protocol.responses import Response
from fairlead.utils import messages
from fairlead.utils.server_guard import Application, Guard, Rules, send_error, send_json
from fairlead.utils.threads import start_thread

ROUTES = ("/v1/chat/completions", "/v1/responses", "/v1/completions")
BACKLOG = 2048
MAX_NOTICES = 100
"""Clients choose the names of some options, so they could otherwise fill the log."""

Updates = AsyncGenerator[Progress | Sequence[Choice]]
"""Any amount of progress, and then the finished choices. It is closed early if the client disconnects."""
Exchange = ChatCompletion | Response


@dataclass(frozen=True, slots=True)
class Backend:
    model: str
    generate: Callable[[ChatRequest], Updates]
    history: History = field(default_factory=History)


class Responder:
    """Reads requests and writes replies. ``on_refusal`` is told of each request that gets HTTP 400 or 404."""

    def __init__(self, on_refusal: Callable[[RequestError], None] = lambda _: None) -> None:
        self._on_refusal = on_refusal
        self._reported: set[str] = set()

    async def respond(self, backend: Backend, scope: dict[str, Any], receive: Any, send: Any) -> None:
        method, path = scope["method"], scope["path"]
        if (method, path) == ("GET", "/health"):
            return await send_json(send, 200, {"status": "ok"})
        if method == "GET" and (stored := backend.history.find(path.removeprefix("/v1/responses/"), "reply")):
            return await send_json(send, 200, stored)
        if method != "POST" or path not in ROUTES:
            error = RequestError(f"there is no route {method} {path}; POST to one of {', '.join(ROUTES)}")
            self._on_refusal(error)
            return await send_error(send, 404, str(error))

        # The guard passes the body on in one piece. The only further message is that the connection has ended.
        answering = asyncio.ensure_future(self._answer(backend, path, (await receive())["body"], send))
        disconnect = asyncio.ensure_future(receive())
        try:
            await asyncio.wait((answering, disconnect), return_when=asyncio.FIRST_COMPLETED)
        finally:
            answering.cancel()
            disconnect.cancel()

    async def _answer(self, backend: Backend, path: str, body: bytes, send: Any) -> None:
        stream: _Stream | None = None
        try:
            exchange = _open_exchange(backend, path, body)
            self._report_ignored(exchange.request)
            stream = _Stream(exchange, send) if exchange.request.options.get("stream") else None

            async with aclosing(backend.generate(exchange.request)) as updates:
                async for update in updates:
                    if isinstance(update, Progress):
                        assert stream is not None
                        await stream.send(exchange.write_progress(update))
                    elif stream is not None:
                        await stream.send(exchange.write_ending(update), is_last=True)
                    else:
                        await send_json(send, 200, exchange.write_reply(update))
        except Exception as error:  # One request must not end the server.
            await self._send_failure(error, stream, send)

    async def _send_failure(self, error: Exception, stream: _Stream | None, send: Any) -> None:
        if isinstance(error, RequestError):
            self._on_refusal(error)
            status, message, code = 400, str(error), error.code
        else:
            status, message, code = 500, f"the request has failed: {describe_error(error)}", None
            messages.warn(f"warning: {message}")
            messages.get_logger().debug("the request's traceback", exc_info=error)

        if stream is not None and stream.has_started:
            await stream.send([stream.exchange.write_failure(message)], is_last=True)
        else:
            await send_error(send, status, message, code)

    def _report_ignored(self, request: ChatRequest) -> None:
        for name, reason in request.ignored.items():
            if name not in self._reported and len(self._reported) < MAX_NOTICES:
                self._reported.add(name)
                messages.log(f"the request option {name} has no effect: {reason}")


def _open_exchange(backend: Backend, path: str, body: bytes) -> Exchange:
    options = read_options(body)
    if path == "/v1/responses":
        return Response(options, backend.model, backend.history)
    return (TextCompletion if path == "/v1/completions" else ChatCompletion)(options, backend.model)


class _Stream:
    """Sends server-sent events. The status is sent with the first ones, so until then a request can be refused."""

    def __init__(self, exchange: Exchange, send: Any) -> None:
        self.exchange = exchange
        self._send = send
        self.has_started = False

    async def send(self, events: Iterable[Event], *, is_last: bool = False) -> None:
        body = self.exchange.encode_events(list(events), is_last=is_last)
        if not self.has_started:
            self.has_started = True
            headers = [(b"content-type", b"text/event-stream"), (b"cache-control", b"no-cache")]
            await self._send({"type": "http.response.start", "status": 200, "headers": headers})
        if body:
            await self._send({"type": "http.response.body", "body": body.encode(), "more_body": not is_last})


def listen(host: str, port: int) -> socket.socket:
    """Raises OSError if the address is not one of this machine, or is in use."""
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    listener = socket.create_server((host, port), family=family, backlog=BACKLOG)
    listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)  # A reply has two writes, and the second would wait.
    return listener


class HttpServer:
    """Runs an application on a thread of its own until it is closed. Every request must first pass the ``rules``."""

    def __init__(self, app: Application, rules: Rules, listener: socket.socket, *, keeps_alive: bool = True) -> None:
        import uvicorn

        config = uvicorn.Config(
            Guard(app, rules),
            loop="asyncio",
            ws="none",
            lifespan="off",
            log_config=None,
            access_log=False,
            backlog=BACKLOG,
            timeout_graceful_shutdown=1,
            headers=[] if keeps_alive else [("connection", "close")],
        )
        self._server = uvicorn.Server(config)
        self.serving = start_thread(partial(self._server.run, [listener]))
        self.serving.add_done_callback(lambda _: listener.close())  # Otherwise a failed server's clients would wait.

    @property
    def is_closed(self) -> bool:
        return self._server.should_exit

    def close(self) -> None:
        self._server.should_exit = True

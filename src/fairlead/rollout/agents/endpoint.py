"""The HTTP endpoint through which agents reach the policy. An API key identifies each running episode."""

from __future__ import annotations

import asyncio
import secrets
import socket
from collections.abc import Callable
from concurrent.futures import Future
from functools import partial
from typing import Any

from fairlead.errors import ConfigError, TrainingError
from fairlead.rollout.agents.chat_api import ChatRequest, Choice, RequestError, build_completion, read_request
from fairlead.utils import messages
from fairlead.utils.server_guard import LOOPBACK, Guard, Rules, read_body, send_as_stream, send_error, send_json
from fairlead.utils.threads import start_thread

Receiver = Callable[[ChatRequest], Future[list[Choice]]]
"""Hands a request to the sampling thread. It must not block."""
ALL_ADDRESSES = ("0.0.0.0", "::")
BACKLOG = 2048
ROUTE = "/v1/chat/completions"


class AgentEndpoint:
    """Listens on a free port of ``host`` until it is closed. Raises ConfigError if it cannot."""

    def __init__(self, host: str) -> None:
        import uvicorn

        listener = _listen(host)
        name = socket.gethostname() if host in ALL_ADDRESSES else f"[{host}]" if ":" in host else host
        self.url = f"http://{name}:{listener.getsockname()[1]}/v1"
        if host not in LOOPBACK:
            messages.warn(f"warning: other machines can reach {self.url}, and plain HTTP sends its keys unencrypted")

        self._receivers: dict[str, Receiver] = {}
        self._has_refused = False
        config = uvicorn.Config(
            Guard(self._respond, Rules(LOOPBACK if host in LOOPBACK else (), model="policy")),
            loop="asyncio",
            ws="none",
            lifespan="off",
            log_config=None,
            access_log=False,
            backlog=BACKLOG,
            timeout_graceful_shutdown=1,
            headers=[("connection", "close")],  # An agent rarely closes its client, whose sockets would pile up.
        )
        self._server = uvicorn.Server(config)
        self._serving = start_thread(partial(self._server.run, [listener]))
        self._serving.add_done_callback(lambda _: listener.close())  # Otherwise a failed server's clients would wait.

    @property
    def is_closed(self) -> bool:
        return self._server.should_exit

    def check_running(self) -> None:
        """Raises TrainingError if the endpoint was closed, or if its server has failed."""
        if self.is_closed:
            raise TrainingError("the run has ended, so its agents were stopped")
        if self._serving.done():
            error = self._serving.exception()
            raise TrainingError(f"the agents' endpoint {self.url} has stopped: {error!r}") from error

    def close(self) -> None:
        self._server.should_exit = True

    def issue_key(self, receiver: Receiver) -> str:
        key = f"fairlead-{secrets.token_urlsafe(24)}"
        self._receivers[key] = receiver
        return key

    def revoke_key(self, key: str) -> None:
        del self._receivers[key]

    async def _respond(self, scope: dict[str, Any], receive: Any, send: Any) -> None:
        authorization = dict(scope["headers"]).get(b"authorization", b"").decode("latin-1")
        receiver = self._receivers.get(authorization.removeprefix("Bearer "))
        if receiver is None:
            return await send_error(send, 401, "this is not the API key of a running episode; use the agent's api_key")
        if (scope["method"], scope["path"]) != ("POST", ROUTE):
            return await send_error(send, 404, f"agents can only POST to {ROUTE}, and not to {scope['path']}")

        try:
            request = read_request(await read_body(receive))
            choices = await asyncio.shield(asyncio.wrap_future(receiver(request)))
        except RequestError as error:
            self._report_refusal(error)
            return await send_error(send, 400, str(error), error.code)

        completion = build_completion(request, choices)
        if not request.options.get("stream"):
            return await send_json(send, 200, completion)
        stream_options = request.options.get("stream_options")
        has_usage_chunk = isinstance(stream_options, dict) and bool(stream_options.get("include_usage"))
        return await send_as_stream(send, completion, has_usage_chunk=has_usage_chunk)

    def _report_refusal(self, error: RequestError) -> None:
        """Many agents catch every error, so the user would not learn why their calls fail."""
        if error.code is None and not self._has_refused:
            self._has_refused = True
            messages.warn(f"warning: a request of the agent was refused: {error}; later refusals are not shown")


def _listen(host: str) -> socket.socket:
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    try:
        listener = socket.create_server((host, 0), family=family, backlog=BACKLOG)
    except OSError as error:
        raise ConfigError(
            f"cannot listen on agent_host={host}: {error}", hint="give an address of this machine"
        ) from error
    listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)  # A reply has two writes, and the second would wait.
    return listener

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
from fairlead.rollout.protocol.fields import RequestError, quote
from fairlead.rollout.protocol.replies import Choice
from fairlead.rollout.protocol.requests import ChatRequest
from fairlead.rollout.protocol.server import Backend, HttpServer, Responder, Updates, listen
from fairlead.utils import messages
from fairlead.utils.server_guard import LOOPBACK, Rules, send_error

Receiver = Callable[[ChatRequest], Future[list[Choice]]]
"""Hands a request to the sampling thread. It must not block."""
ALL_ADDRESSES = ("0.0.0.0", "::")
MODEL_NAME = "policy"
REFUSED_OPTIONS = ("logit_bias", "top_logprobs")
"""An agent relies on the effect of these, so they cannot be ignored."""


class AgentEndpoint:
    """Listens on a free port of ``host`` until it is closed. Raises ConfigError if it cannot."""

    def __init__(self, host: str) -> None:
        try:
            listener = listen(host, 0)
        except OSError as error:
            raise ConfigError(
                f"cannot listen on agent_host={host}: {error}", hint="give an address of this machine"
            ) from error
        name = socket.gethostname() if host in ALL_ADDRESSES else f"[{host}]" if ":" in host else host
        self.url = f"http://{name}:{listener.getsockname()[1]}/v1"
        if host not in LOOPBACK:
            messages.warn(f"warning: other machines can reach {self.url}, and plain HTTP sends its keys unencrypted")

        self._backends: dict[str, Backend] = {}
        self._has_refused = False
        self._responder = Responder(self._report_refusal)
        rules = Rules(LOOPBACK if host in LOOPBACK else (), model=MODEL_NAME)
        # An agent rarely closes its client, whose sockets would pile up.
        self._server = HttpServer(self._respond, rules, listener, keeps_alive=False)

    @property
    def is_closed(self) -> bool:
        return self._server.is_closed

    def check_running(self) -> None:
        """Raises TrainingError if the endpoint was closed, or if its server has failed."""
        if self.is_closed:
            raise TrainingError("the run has ended, so its agents were stopped")
        if self._server.serving.done():
            error = self._server.serving.exception()
            raise TrainingError(f"the agents' endpoint {self.url} has stopped: {error!r}") from error

    def close(self) -> None:
        self._server.close()

    def issue_key(self, receiver: Receiver) -> str:
        key = f"fairlead-{secrets.token_urlsafe(24)}"
        self._backends[key] = Backend(MODEL_NAME, partial(_generate, receiver))
        return key

    def revoke_key(self, key: str) -> None:
        del self._backends[key]

    async def _respond(self, scope: dict[str, Any], receive: Any, send: Any) -> None:
        authorization = dict(scope["headers"]).get(b"authorization", b"").decode("latin-1")
        backend = self._backends.get(authorization.removeprefix("Bearer "))
        if backend is None:
            return await send_error(send, 401, "this is not the API key of a running episode; use the agent's api_key")
        return await self._responder.respond(backend, scope, receive, send)

    def _report_refusal(self, error: RequestError) -> None:
        """Many agents catch every error, so the user would not learn why their calls fail."""
        if error.code is None and not self._has_refused:
            self._has_refused = True
            messages.warn(f"warning: a request of the agent was refused: {error}; later refusals are not shown")


async def _generate(receiver: Receiver, request: ChatRequest) -> Updates:
    """A turn is finished even if its client disconnects, because the episode's tokens must not depend on timing."""
    _require_trainable(request)
    yield await asyncio.shield(asyncio.wrap_future(receiver(request)))


def _require_trainable(request: ChatRequest) -> None:
    for name in REFUSED_OPTIONS:
        if value := request.options.get(name):
            raise RequestError(f"{name}={quote(value)} is not supported in training; remove it from the request")
    if request.raw_prompt is not None:
        raise RequestError("an agent must send messages; use /v1/chat/completions or /v1/responses")
    if request.images:
        raise RequestError("an agent can send only text, but a message has an image")
    if request.messages[-1]["role"] == "assistant":
        raise RequestError("messages must end with a message of the user or of a tool")

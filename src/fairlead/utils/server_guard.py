"""Access control for the model server and the endpoint of agents, as middleware for any ASGI application.

It rejects cross-origin requests, unknown host names (which prevents DNS rebinding) and, if a key is set, requests
without that key. Only inference routes are exposed, so a client cannot load another model or reset the server. Media
must be part of the request, whose size is limited.
"""

from __future__ import annotations

import hmac
import json
import os
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass
from typing import Any
from urllib.parse import urlsplit

from fairlead.utils.request_media import refuse_references

LOOPBACK = ("127.0.0.1", "localhost", "::1")
RULES_VARIABLE = "FAIRLEAD_SERVE"
"""The environment variable that passes the rules to a server in another process."""
ALLOWED_PREFIXES = ("/v1/", "/health", "/metrics", "/version", "/tokenize", "/detokenize")
"""The path prefixes that clients may request."""
MAX_BODY_BYTES = 64 * 2**20
MAX_VALUES = 500_000
"""The values in the JSON of a request. Parsing one costs far more time and memory than parsing a byte of text."""

Application = Callable[[Any, Any, Any], Awaitable[None]]


@dataclass(frozen=True, slots=True)
class Rules:
    hosts: Sequence[str] = ()
    """The accepted host names. If empty, any name is accepted."""
    key: str | None = None
    model: str | None = None
    """If set, the guard responds to /v1/models itself and lists only this model."""

    def as_variable(self) -> dict[str, str]:
        return {RULES_VARIABLE: json.dumps(asdict(self))}


class Guard:
    """Wraps ``app``. If ``rules`` is None, they are read from the environment."""

    def __init__(self, app: Application, rules: Rules | None = None) -> None:
        self._app = app
        self._rules = rules or Rules(**json.loads(os.environ[RULES_VARIABLE]))

    async def __call__(self, scope: dict[str, Any], receive: Any, send: Any) -> None:
        if scope["type"] == "lifespan":
            await self._app(scope, receive, send)
            return
        if scope["type"] != "http":
            return
        headers = {name.decode("latin-1").lower(): value.decode("latin-1") for name, value in scope["headers"]}
        rejection = self._check_request(scope["path"], headers)
        if rejection is not None:
            await send_error(send, *rejection)
        elif self._rules.model is not None and scope["path"] in ("/v1/models", f"/v1/models/{self._rules.model}"):
            entry = {"id": self._rules.model, "object": "model", "created": 0, "owned_by": "fairlead"}
            await send_json(send, 200, {"object": "list", "data": [entry]} if scope["path"] == "/v1/models" else entry)
        elif (body := await _read_limited_body(int(headers.get("content-length", 0)), receive, send)) is not None:
            await self._forward(scope, body, receive, send)

    async def _forward(self, scope: dict[str, Any], body: bytes, receive: Any, send: Any) -> None:
        parts = [{"type": "http.request", "body": body}]
        try:
            require_few_values(body)
            with suppress(json.JSONDecodeError, UnicodeDecodeError):  # The engine reports those itself.
                refuse_references(json.loads(body))
        except (ValueError, RecursionError) as error:
            return await send_error(send, 400, str(error))

        async def replay() -> Any:
            return parts.pop(0) if parts else await receive()

        await self._app(scope, replay, send)

    def _check_request(self, path: str, headers: Mapping[str, str]) -> tuple[int, str] | None:
        """Return the HTTP status and the reason for rejecting a request, or None if it is allowed."""
        host = headers.get("host", "")
        origin = headers.get("origin")
        if self._rules.hosts and urlsplit(f"//{host}").hostname not in self._rules.hosts:
            return 403, f"this server does not accept requests for the host {host!r}"
        if origin is not None and urlsplit(origin).netloc != host:
            return 403, "this server does not accept cross-origin requests"
        if self._rules.key is not None and path != "/health":
            key = headers.get("authorization", "").removeprefix("Bearer ")
            if not hmac.compare_digest(key.encode(), self._rules.key.encode()):
                return 401, "the API key is missing or wrong: send it as `Authorization: Bearer KEY`"
        if not path.startswith(ALLOWED_PREFIXES):
            return 404, f"{path} was not found"
        return None


def require_few_values(text: bytes) -> None:
    """Raise ValueError if a JSON text may have too many values. They are estimated without parsing it."""
    if (count := sum(map(text.count, b",[{"))) > MAX_VALUES:
        raise ValueError(
            f"the request has {count:,} commas and opening brackets, and the limit is {MAX_VALUES:,}; send less"
        )


async def _read_limited_body(declared_bytes: int, receive: Any, send: Any) -> bytes | None:
    """Return the body of a request, or None after refusing it."""
    body = bytearray()
    has_more = True
    while (num_bytes := max(declared_bytes, len(body))) <= MAX_BODY_BYTES:
        if not has_more:
            return bytes(body)
        part = await receive()
        body += part.get("body", b"")
        has_more = part.get("more_body", False)
    body.clear()

    # The refusal is sent at once, but the connection stays open while the client writes. Most clients read only
    # afterwards, and would report a broken connection instead of the reason.
    problem = f"the request has at least {num_bytes:,} bytes, and the limit is {MAX_BODY_BYTES >> 20} MB"
    await send_error(lambda event: send(event | {"more_body": True}), 413, f"{problem}; send less text or fewer images")
    while has_more:
        has_more = (await receive()).get("more_body", False)
    await send({"type": "http.response.body"})
    return None


async def send_error(send: Any, status: int, message: str, code: str | None = None) -> None:
    kind = "invalid_request_error" if status < 500 else "server_error"
    error = {"message": message, "type": kind} | ({"code": code} if code else {})
    await send_json(send, status, {"error": error})


async def send_json(send: Any, status: int, content: Mapping[str, Any]) -> None:
    body = json.dumps(content).encode()
    headers = [(b"content-type", b"application/json"), (b"content-length", str(len(body)).encode())]
    await send({"type": "http.response.start", "status": status, "headers": headers})
    await send({"type": "http.response.body", "body": body})

"""Limits the size of every request, because a route reads its whole body into memory."""

from __future__ import annotations

from starlette.responses import JSONResponse
from starlette.types import ASGIApp, Message, Receive, Scope, Send

MAX_BODY_BYTES = 16_000_000
"""This is far more than the longest conversation that a model can read."""
MAX_SIGN_IN_BYTES = 16_000
"""Anyone who can reach the studio may send this form."""
STREAMED_ROUTE = "/api/upload"
"""It writes its body to disk, and has a limit of its own."""


class _TooLargeError(Exception):
    pass


class RequestSizeMiddleware:
    """Counts the bytes that arrive, because a chunked request does not state its length."""

    def __init__(self, app: ASGIApp) -> None:
        self._app = app

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "http" or scope["path"] == STREAMED_ROUTE:
            await self._app(scope, receive, send)
            return

        limit = MAX_SIGN_IN_BYTES if scope["path"] == "/enter" else MAX_BODY_BYTES
        size = 0

        async def receive_within_limit() -> Message:
            nonlocal size
            message = await receive()
            size += len(message.get("body", b""))
            if size > limit:
                raise _TooLargeError
            return message

        try:
            await self._app(scope, receive_within_limit, send)
        except _TooLargeError:
            response = JSONResponse({"error": f"the request is larger than the limit of {limit:,} bytes"}, 413)
            await response(scope, receive, send)

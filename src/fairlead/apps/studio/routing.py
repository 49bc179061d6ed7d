"""Turns plain functions into routes of the JSON API. They run in a thread, because they read files and the database."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from starlette.concurrency import run_in_threadpool
from starlette.requests import Request
from starlette.responses import JSONResponse, Response
from starlette.routing import Route

Fields = Mapping[str, Any]
"""The query or the body of a request. Its field `account` is the signed-in labeller, or None for the owner."""
Handler = Callable[[Fields], Any]


def get(path: str, handler: Handler, *, lists: tuple[str, ...] = ()) -> Route:
    """Return a GET route. The query's keys in ``lists`` may be repeated."""

    async def respond(request: Request) -> Response:
        query = request.query_params
        return await _call(handler, request, {**query, **{key: query.getlist(key) for key in lists}})

    return Route(path, respond)


def post(path: str, handler: Handler) -> Route:
    async def respond(request: Request) -> Response:
        return await _call(handler, request, await request.json())

    return Route(path, respond, methods=["POST"])


async def _call(handler: Handler, request: Request, fields: Any) -> Response:
    if not isinstance(fields, dict):
        raise ValueError("its body is not a JSON object")
    result = await run_in_threadpool(handler, {**fields, "account": request.scope["person"]})
    return result if isinstance(result, Response) else JSONResponse(result)

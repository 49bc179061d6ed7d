"""HTTP requests through the standard library. Transient failures are retried, and others raise `WebError`."""

from __future__ import annotations

import itertools
import socket
import threading
import time
from collections.abc import Mapping
from contextlib import suppress
from http.client import HTTPConnection, HTTPException
from typing import Any
from urllib.error import HTTPError
from urllib.parse import urlsplit
from urllib.request import (
    AbstractHTTPHandler,
    HTTPHandler,
    HTTPRedirectHandler,
    HTTPSHandler,
    ProxyHandler,
    Request,
    build_opener,
)
from weakref import WeakSet

TRANSIENT_STATUSES = (408, 429)
"""Status codes below 500 that are transient, and are therefore retried like server errors."""
MAX_RETRY_AFTER = 300.0
"""The longest Retry-After, in seconds, that is obeyed."""


class WebError(Exception):
    """The failure of the last attempt, with the status code and body of the response if there was one."""

    def __init__(self, what: str, body: bytes | None = None, status: int | None = None) -> None:
        super().__init__(what)
        self.what = what
        self.status = status
        self.begin = "" if body is None else f": {body[:200].decode('utf-8', 'replace')!r}"
        """A colon and the start of the response body, to append to the message. Empty if there is no body."""


class _RedirectHandler(HTTPRedirectHandler):
    """Follows a redirect with the same method and body. The caller's headers are sent only to the original host."""

    def redirect_request(self, req: Request, fp: Any, code: int, msg: str, headers: Any, newurl: str) -> Request:
        is_same_host = urlsplit(newurl).netloc == urlsplit(req.full_url).netloc
        forwarded = {
            name: value for name, value in req.header_items() if is_same_host or name.lower() == "content-type"
        }
        return Request(newurl, req.data, forwarded, method=req.get_method())

    http_error_308 = HTTPRedirectHandler.http_error_302


class OpenRequests:
    """Requests that wait without a time limit, until they are answered or another thread aborts them."""

    def __init__(self) -> None:
        self._connections = WeakSet[HTTPConnection]()
        self._lock = threading.Lock()

    def track(self, connection: HTTPConnection) -> HTTPConnection:
        with self._lock:
            self._connections.add(connection)
        return connection

    def abort(self) -> None:
        """Close the connections, which also tells the server to drop their requests."""
        with self._lock:
            sockets = [connection.sock for connection in self._connections]
        for each in filter(None, sockets):
            with suppress(OSError):
                each.shutdown(socket.SHUT_RDWR)


class _GroupedRequest(Request):
    group: OpenRequests | None = None


class _TrackingHandler(AbstractHTTPHandler):
    def do_open(self, http_class: Any, req: Request, **options: Any) -> Any:
        group = req.group if isinstance(req, _GroupedRequest) else None

        def connect(*args: Any, **kwargs: Any) -> Any:
            connection = http_class(*args, **kwargs)
            return connection if group is None else group.track(connection)

        return super().do_open(connect, req, **options)


class _HTTPHandler(_TrackingHandler, HTTPHandler): ...


class _HTTPSHandler(_TrackingHandler, HTTPSHandler): ...


_OPENER = build_opener(_RedirectHandler, _HTTPHandler, _HTTPSHandler)
_DIRECT_OPENER = build_opener(_RedirectHandler, _HTTPHandler, _HTTPSHandler, ProxyHandler({}))


def send_request(
    url: str,
    content: bytes | None = None,
    headers: Mapping[str, str] = {},
    *,
    timeout: float,
    retries: int = 0,
    backoff: float = 1.0,
    on_this_machine: bool = False,
    group: OpenRequests | None = None,
) -> bytes:
    """POST ``content``, or send a GET request if there is none, and return the response body.

    Args:
        timeout: seconds per attempt.
        retries: the number of additional attempts.
        backoff: seconds before the first retry. The pause doubles with each retry.
        on_this_machine: the server is local, so any configured proxy is bypassed.
        group: if set, it decides how long to wait, instead of ``timeout``.

    Raises:
        WebError: if the last attempt fails.
    """
    opener = _DIRECT_OPENER if on_this_machine else _OPENER
    for attempt in itertools.count():
        wait = backoff * 2**attempt
        try:
            request = _GroupedRequest(url, content, dict(headers), method="GET" if content is None else "POST")
            request.group = group
            with opener.open(request, timeout=timeout if group is None else None) as response:
                return response.read()
        except HTTPError as error:
            failure = WebError(f"returned HTTP {error.code} {error.reason}", error.read(), error.code)
            if error.code < 500 and error.code not in TRANSIENT_STATUSES:
                raise failure from error
            if (retry_after := error.headers.get("Retry-After", "")).isdigit():
                wait = min(max(wait, float(retry_after)), MAX_RETRY_AFTER)
        except (OSError, HTTPException) as error:
            reason = getattr(error, "reason", error)
            timed_out = f"did not respond within {timeout:g} seconds"
            failure = WebError(timed_out if isinstance(reason, TimeoutError) else f"cannot be reached: {reason!r}")
        if attempt == retries:
            raise failure
        time.sleep(wait)
    raise AssertionError("unreachable")

"""HTTP requests through the standard library. Transient failures are retried, and others raise `WebError`."""

from __future__ import annotations

import itertools
import time
from collections.abc import Mapping
from http.client import HTTPException
from typing import Any
from urllib.error import HTTPError
from urllib.parse import urlsplit
from urllib.request import HTTPRedirectHandler, ProxyHandler, Request, build_opener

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


_OPENER = build_opener(_RedirectHandler)
_DIRECT_OPENER = build_opener(_RedirectHandler, ProxyHandler({}))


def send_request(
    url: str,
    content: bytes | None = None,
    headers: Mapping[str, str] = {},
    *,
    timeout: float,
    retries: int = 0,
    backoff: float = 1.0,
    on_this_machine: bool = False,
) -> bytes:
    """POST ``content``, or send a GET request if there is none, and return the response body.

    Args:
        timeout: seconds per attempt.
        retries: the number of additional attempts.
        backoff: seconds before the first retry. The pause doubles with each retry.
        on_this_machine: the server is local, so any configured proxy is bypassed.

    Raises:
        WebError: if the last attempt fails.
    """
    opener = _DIRECT_OPENER if on_this_machine else _OPENER
    for attempt in itertools.count():
        wait = backoff * 2**attempt
        try:
            request = Request(url, content, dict(headers), method="GET" if content is None else "POST")
            with opener.open(request, timeout=timeout) as response:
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

"""HTTP requests through urllib3. Transient failures are retried, and others raise `WebError`."""

from __future__ import annotations

import socket
import threading
from collections.abc import Mapping
from contextlib import suppress
from typing import Any
from urllib.parse import unquote
from urllib.request import getproxies, proxy_bypass
from weakref import WeakSet

import urllib3
from urllib3.connection import HTTPConnection
from urllib3.util import parse_url

TRANSIENT_STATUSES = (408, 429)
"""Status codes below 500 that are transient, and are therefore retried like server errors."""
MAX_RETRY_AFTER = 300
"""The longest Retry-After, in seconds, that is obeyed."""
MAX_REDIRECTS = 10


class WebError(Exception):
    """The failure of the last attempt, with the status code and body of the response if there was one."""

    def __init__(self, what: str, body: bytes | None = None, status: int | None = None) -> None:
        super().__init__(what)
        self.what = what
        self.status = status
        self.begin = "" if body is None else f": {body[:200].decode('utf-8', 'replace')!r}"
        """A colon and the start of the response body, to append to the message. Empty if there is no body."""


class OpenRequests:
    """Requests that wait without a time limit, until they are answered or another thread aborts them."""

    def __init__(self) -> None:
        self._connections = WeakSet[HTTPConnection]()
        self._lock = threading.Lock()

    def track(self, pool: Any) -> None:
        """Remember every connection that a pool of urllib3 creates."""
        connection_class = pool.ConnectionCls

        def create_connection(**options: Any) -> HTTPConnection:
            connection = connection_class(**options)
            with self._lock:
                self._connections.add(connection)
            return connection

        pool.ConnectionCls = create_connection

    def abort(self) -> None:
        """Close the connections, which also tells the server to drop their requests."""
        with self._lock:
            sockets = [connection.sock for connection in self._connections]
        for each in filter(None, sockets):
            with suppress(OSError):
                each.shutdown(socket.SHUT_RDWR)


class _Retry(urllib3.Retry):
    def get_backoff_time(self) -> float:
        # urllib3 would send the first retry without a pause.
        return self.backoff_factor * 2 ** (len(self.history) - 1)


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
        headers: they do not follow a redirect to another server, apart from Content-Type.
        timeout: seconds per attempt.
        retries: the number of additional attempts, for each kind of failure.
        backoff: seconds before the first retry. The pause doubles with each retry.
        on_this_machine: the server is local, so any configured proxy is bypassed.
        group: if set, it decides how long to wait, instead of ``timeout``.

    Raises:
        WebError: if the last attempt fails.
    """
    retry = _Retry(
        total=None,  # A total would also count redirects.
        connect=retries,
        read=retries,
        status=retries,
        other=retries,
        redirect=MAX_REDIRECTS,
        allowed_methods=None,  # POST is retried too.
        status_forcelist={*TRANSIENT_STATUSES, *range(500, 600)},
        raise_on_status=False,
        backoff_factor=backoff,
        retry_after_max=MAX_RETRY_AFTER,
        remove_headers_on_redirect=[name for name in headers if name.lower() != "content-type"],
    )
    try:
        manager = urllib3.PoolManager() if on_this_machine else _create_manager(url)
        with manager, manager.connection_from_url(url) as pool:
            if group is not None:
                group.track(pool)
            response = manager.request(
                "GET" if content is None else "POST",
                url,
                body=content,
                headers=headers,
                timeout=timeout if group is None else None,
                retries=retry,
            )
    except urllib3.exceptions.HTTPError as error:
        last_failure = error.__cause__ or error
        reason = last_failure.__cause__ or last_failure
        if isinstance(reason, TimeoutError):
            raise WebError(f"did not respond within {timeout:g} seconds") from error
        raise WebError(f"cannot be reached: {reason!r}") from error
    if response.status >= 300:
        raise WebError(f"returned HTTP {response.status} {response.reason}", response.data, response.status)
    return response.data


def _create_manager(url: str) -> urllib3.PoolManager:
    """Return a manager that uses the proxy which the environment names for ``url``, if there is one."""
    target = parse_url(url)
    proxy = getproxies().get(target.scheme or "")
    if not proxy or proxy_bypass(target.netloc or ""):
        return urllib3.PoolManager()
    proxy = proxy if "://" in proxy else f"http://{proxy}"
    login = parse_url(proxy).auth
    return urllib3.ProxyManager(proxy, proxy_headers=urllib3.make_headers(proxy_basic_auth=login and unquote(login)))

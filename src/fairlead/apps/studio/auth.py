"""Access control. The owner authenticates with the token in the printed URL and can use every route. Labellers sign
in with a name and a password and can only label.
"""

from __future__ import annotations

import asyncio
import hmac
from collections.abc import Sequence
from urllib.parse import parse_qs, urlsplit

from starlette.concurrency import run_in_threadpool
from starlette.datastructures import MutableHeaders
from starlette.requests import Request
from starlette.responses import HTMLResponse, JSONResponse, RedirectResponse, Response
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from fairlead.apps.studio.accounts import OWNER, SESSION_SECONDS, Accounts

CONTENT_SECURITY_POLICY = (
    "default-src 'self'; img-src 'self' data:; style-src 'self' 'unsafe-inline'; frame-ancestors 'none'"
)
"""The Content Security Policy. Only the studio's own scripts can run. Charts need inline styles."""
HEADERS = {
    "Content-Security-Policy": CONTENT_SECURITY_POLICY,
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "same-origin",
}
"""With the policy `no-referrer`, browsers would submit the sign-in form with `Origin: null`, which is rejected."""
LABELLER_ROUTES = {
    "GET": ("/", "/api/me", "/api/tasks", "/api/task", "/api/quality", "/api/history"),
    "POST": ("/api/next", "/api/draft", "/api/vote", "/api/rewrite", "/api/undo", "/api/redo"),
}
"""The routes that labellers may use."""
PUBLIC_PREFIXES = ("/style.css", "/static/")
"""Prefixes of the paths that need no authentication."""
PAGE = """<!doctype html><html lang="en"><meta charset="utf-8"><meta name="viewport" content="width=device-width">
<title>Fairlead studio</title><link rel="stylesheet" href="/style.css"><main><h1>Fairlead studio</h1>{}</main></html>"""
TOKEN_PAGE = PAGE.format("<p>Open the URL that <code>fairlead studio</code> printed. It contains the access token.</p>")
SIGN_IN_PAGE = PAGE.format("""<p>{}</p><form method="post" action="/enter">
<label>Name<input name="name" required autocomplete="username"></label>
<label>Password<input name="password" type="password" required autocomplete="current-password"></label>
<div><button class="main">Sign in</button></div></form>""")
PAUSE = 1.0
"""The delay in seconds after a wrong password. Sign-in attempts are handled one at a time."""


class AuthMiddleware:
    """Authentication middleware. It sets ``scope["person"]`` to the labeller's name, or to None for the owner.

    This is plain ASGI because Starlette's BaseHTTPMiddleware hides client disconnects from streaming responses.
    """

    def __init__(self, app: ASGIApp, token: str, hosts: Sequence[str], people: Accounts) -> None:
        self._app = app
        self._token = token
        self._hosts = hosts
        self._people = people
        self._sign_in_lock = asyncio.Lock()

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "http":
            await self._app(scope, receive, send)
            return

        async def send_with_headers(message: Message) -> None:
            if message["type"] == "http.response.start":
                MutableHeaders(scope=message).update(HEADERS)
            await send(message)

        await (await self._authorize(Request(scope, receive)) or self._app)(scope, receive, send_with_headers)

    async def _authorize(self, request: Request) -> Response | None:
        """Return the response that rejects or redirects a request, or None if the request may proceed."""
        host = request.headers.get("host", "")
        origin = request.headers.get("origin")
        if self._hosts and urlsplit(f"//{host}").hostname not in self._hosts:
            return JSONResponse({"error": f"the studio does not accept the host name {host!r}"}, 403)
        if origin is not None and urlsplit(origin).netloc != host:
            return JSONResponse({"error": "the studio does not accept cross-origin requests"}, 403)
        path = request.url.path
        cookie = request.cookies.get(self._people.cookie_name, "")
        if path == "/" and self._is_token(request.query_params.get("token", "")):
            return self._redirect_with_cookie(self._people.start_session(OWNER))
        if path == "/enter" and request.method == "POST":
            return await self._sign_in(request)
        if path == "/leave" and request.method == "POST":
            self._people.sign_out(cookie)
            response = RedirectResponse("/", 303)
            response.delete_cookie(self._people.cookie_name, httponly=True, samesite="strict")
            return response
        name = self._people.name_of(cookie)
        request.scope["person"] = name or None
        if path.startswith(PUBLIC_PREFIXES) or name == OWNER:
            return None
        if name is None:
            return HTMLResponse(
                SIGN_IN_PAGE.format("Sign in to start labelling.") if self._people.names() else TOKEN_PAGE, 401
            )
        if path not in LABELLER_ROUTES.get(request.method, ()):
            return JSONResponse({"error": "only the owner of the studio may do this"}, 403)
        return None

    async def _sign_in(self, request: Request) -> Response:
        """Check the name and the password of the sign-in form."""
        fields = parse_qs((await request.body()).decode("utf-8", "replace"))
        name, password = (fields.get(field, [""])[0] for field in ("name", "password"))
        async with self._sign_in_lock:
            if cookie := await run_in_threadpool(self._people.sign_in, name, password):
                return self._redirect_with_cookie(cookie)
            await asyncio.sleep(PAUSE)
        return HTMLResponse(SIGN_IN_PAGE.format("The name or the password is incorrect."), 401)

    def _is_token(self, token: str) -> bool:
        return hmac.compare_digest(token.encode(), self._token.encode())

    def _redirect_with_cookie(self, cookie: str) -> Response:
        response = RedirectResponse("/", 303)
        response.set_cookie(self._people.cookie_name, cookie, httponly=True, samesite="strict", max_age=SESSION_SECONDS)
        return response

"""Implements `fairlead studio`, which starts the web server and opens a browser."""

from __future__ import annotations

import importlib.util
import secrets
import socket
import sys
import threading
import webbrowser
from pathlib import Path

from fairlead.apps.studio.accounts import write_private
from fairlead.errors import ConfigError, RunError
from fairlead.utils import messages

LOOPBACK = ("127.0.0.1", "localhost", "::1")
ALL_INTERFACES = ("0.0.0.0", "::")
"""These are no addresses that a browser can open."""
_REQUIRED_MODULES = ("starlette", "uvicorn", "plotly", "markdown_it", "pygments")


def studio(
    folder: str | Path = "runs",
    *,
    host: str = "127.0.0.1",
    port: int = 8321,
    opens_browser: bool = True,
    device: str = "auto",
) -> None:
    """Serve the studio for a folder of runs until the process is stopped.

    Args:
        host: The interface to listen on. On a public interface, anyone who has the printed URL can read files and start
            training as you. Labellers can get restricted accounts on the Label page instead.
        opens_browser: Whether to open the URL in a browser in addition to printing it.

    Raises ConfigError if the `studio` extra is not installed, and RunError if the port is in use.
    """
    if missing := [name for name in _REQUIRED_MODULES if not importlib.util.find_spec(name)]:
        raise ConfigError(
            f"the studio needs packages that are not installed: {', '.join(missing)}",
            hint="pip install 'fairlead-align[studio]'",
        )
    import uvicorn

    from fairlead.apps.studio.app import create_app

    folder = Path(folder)
    listener = _bind(host, port)
    token = _load_token(folder / ".studio" / "token")
    allowed_hosts = LOOPBACK if host in LOOPBACK else ()
    app = create_app(folder, token, allowed_hosts, device=device)
    url = f"http://{'localhost' if host in (*LOOPBACK, *ALL_INTERFACES) else _bracket(host)}:{port}/?token={token}"
    print(f"studio for {folder}: {url}", file=sys.stderr)  # The URL contains the token, so it is not logged.
    if not allowed_hosts:
        messages.warn(
            "warning: anyone who has this URL can read files and start training as you. Create accounts for labellers "
            "on the Label page, and give them only http://%s:%s/",
            socket.gethostname() if host in ALL_INTERFACES else _bracket(host),
            port,
        )
    if opens_browser:
        threading.Timer(1.0, webbrowser.open, (url,)).start()
    config = uvicorn.Config(app, log_level="warning", timeout_graceful_shutdown=2)
    uvicorn.Server(config).run(sockets=[listener])


def _bracket(host: str) -> str:
    return f"[{host}]" if ":" in host else host


def _bind(host: str, port: int) -> socket.socket:
    """Listen at once, so that a browser which opens the URL before the app has started waits for it."""
    is_ipv6 = ":" in host
    family = socket.AF_INET6 if is_ipv6 else socket.AF_INET
    try:
        return socket.create_server((host, port), family=family, dualstack_ipv6=is_ipv6 and socket.has_dualstack_ipv6())
    except (OSError, OverflowError) as error:
        raise RunError(f"cannot listen on {host}:{port}: {error}", hint="choose a different --port") from error


def _load_token(file: Path) -> str:
    """Return the folder's access token. It is stored on disk so that open pages keep working after a restart."""
    if not file.is_file():
        write_private(file, secrets.token_urlsafe(24))
    return file.read_text("utf-8").strip()

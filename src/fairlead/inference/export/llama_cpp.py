"""Runs a temporary llama.cpp server on loopback, using the xllamacpp package or `llama-server` on the PATH."""

from __future__ import annotations

import importlib.util
import json
import shutil
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from fairlead.errors import ModelError
from fairlead.utils.web import WebError, send_request

STARTUP_TIMEOUT = 300.0
"""The timeout for loading a file, in seconds."""
REQUEST_TIMEOUT = 600.0
"""The timeout for one request, in seconds."""
_SERVER_SCRIPT = """
import os, sys, xllamacpp
settings = xllamacpp.CommonParams()
settings.cpuparams.n_threads = int(os.environ.get("OMP_NUM_THREADS") or os.cpu_count())
settings.model.path, settings.n_ctx, settings.port = sys.argv[1], int(sys.argv[2]), int(sys.argv[3])
server = xllamacpp.Server(settings)
sys.stdin.read()
"""


@dataclass(frozen=True, slots=True)
class LlamaCpp:
    """A client for a running server that has loaded one file."""

    address: str

    def post(self, path: str, **content: Any) -> dict[str, Any]:
        body = send_request(
            f"{self.address}{path}",
            json.dumps(content).encode(),
            {"Content-Type": "application/json"},
            timeout=REQUEST_TIMEOUT,
            on_this_machine=True,
        )
        return json.loads(body)


def is_installed() -> bool:
    return importlib.util.find_spec("xllamacpp") is not None or shutil.which("llama-server") is not None


@contextmanager
def run_server(file: Path, context: int) -> Iterator[LlamaCpp]:
    """Start a server for ``file``, and stop it on exit. Raises ModelError with llama.cpp's message if it cannot load
    the file.
    """
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        port = probe.getsockname()[1]
    if importlib.util.find_spec("xllamacpp") is not None:
        command = [sys.executable, "-c", _SERVER_SCRIPT, str(file), str(context), str(port)]
    else:
        command = ["llama-server", "-m", str(file), "-c", str(context), "--host", "127.0.0.1", "--port", str(port)]
    with tempfile.TemporaryFile() as log:
        process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=log, stderr=log)
        try:
            url = f"http://127.0.0.1:{port}"
            _wait_until_ready(process, url, file, log)
            yield LlamaCpp(url)
        finally:
            process.kill()
            process.communicate()


def _wait_until_ready(process: subprocess.Popen[bytes], url: str, file: Path, log: Any) -> None:
    deadline = time.monotonic() + STARTUP_TIMEOUT
    while time.monotonic() < deadline and process.poll() is None:
        try:
            send_request(f"{url}/health", timeout=STARTUP_TIMEOUT, on_this_machine=True)
            return
        except WebError:
            time.sleep(0.05)
    log.seek(0)
    lines = [line for line in log.read().decode("utf-8", "replace").splitlines() if "error" in line.lower()]
    raise ModelError(
        f"llama.cpp cannot load {file.name}: {lines[0].strip() if lines else 'it reported no error message'}",
        hint="a newer llama.cpp may support this model: pip install -U xllamacpp",
    )

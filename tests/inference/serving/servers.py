"""Starts the API server on a free port."""

from __future__ import annotations

import os
import socket
import subprocess
import sys
import time
from contextlib import contextmanager
from pathlib import Path

from tests.evaluation.conftest import runs as runs


def free_port() -> int:
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return probe.getsockname()[1]


@contextmanager
def start_server(run, folder, temporary):
    port, log = free_port(), folder / "log"
    environment = os.environ | {"XDG_CACHE_HOME": str(folder / "cache"), "TMPDIR": str(temporary)}
    arguments = ["serve", str(run), "--port", str(port), "--engine", "transformers", "--key", "secret"]
    with log.open("w") as file:
        process = subprocess.Popen(
            [sys.executable, "-m", "fairlead", *arguments], stderr=file, stdout=file, env=environment
        )
    try:
        while process.poll() is None and "Uvicorn running" not in log.read_text():
            time.sleep(0.1)
        assert process.poll() is None, log.read_text()
        assert (
            f"loading {Path(run).name} with transformers; it will be served at http://127.0.0.1:{port}/v1"
            in log.read_text()
        )
        yield f"http://127.0.0.1:{port}/v1"
    finally:
        process.terminate()
        process.wait()

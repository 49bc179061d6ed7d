"""Starts the API server on a free port, as a command or in this process."""

from __future__ import annotations

import http.client
import json
import os
import socket
import subprocess
import sys
import time
from contextlib import contextmanager
from functools import partial
from pathlib import Path

import torch
from tests.episodes import open_client
from tests.evaluation.conftest import runs as runs

from fairlead.inference.serving.served import ServedModel
from fairlead.rollout.protocol.server import Backend, HttpServer, Responder, listen
from fairlead.utils.server_guard import Rules
from fairlead.utils.threads import start_thread


def free_port() -> int:
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return probe.getsockname()[1]


@contextmanager
def open_server(model):
    """Yield a client of a `ServedModel`, or of the model in a folder."""
    if not isinstance(model, ServedModel):
        model = ServedModel.load(str(model), torch.device("cpu"))
    listener = listen("127.0.0.1", 0)
    url = f"http://127.0.0.1:{listener.getsockname()[1]}/v1"
    server = HttpServer(
        partial(Responder().respond, Backend("m", model.generate)), Rules(), listener, keeps_alive=False
    )
    sampling = start_thread(model.scheduler.run)
    try:
        yield open_client().with_options(base_url=url, timeout=60)
    finally:
        server.close()
        model.scheduler.stop()
        sampling.result()
        server.serving.result()


def send_raw(client, body, headers=()):
    """Send a chat request to the server of ``client``, and return the connection without waiting for the reply."""
    connection = http.client.HTTPConnection(client.base_url.host, client.base_url.port, timeout=60)
    content = json.dumps(body).encode() if isinstance(body, dict) else body
    connection.request("POST", "/v1/chat/completions", content, dict(headers))
    return connection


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
        while process.poll() is None and "the server is ready" not in log.read_text():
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

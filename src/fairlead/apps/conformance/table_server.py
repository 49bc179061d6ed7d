"""A loopback server with vLLM's routes for a task's model, so that sampling ahead can be tested without vLLM."""

from __future__ import annotations

import json
import math
import random
import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import load_file

from fairlead.apps.conformance.tasks import Task

BACKLOG = 1024


class TableModel:
    """Samples from the weights that it has loaded last. A task has so few prefixes that each is computed once."""

    def __init__(self, task: Task) -> None:
        self._model = task.model().eval()
        self._lock = threading.Lock()
        self._table: dict[tuple[int, ...], list[float]] = {}
        self._version = "none"

    def respond(self, route: str, body: dict[str, Any]) -> dict[str, Any] | None:
        """Return None for a route that this server lacks."""
        with self._lock:
            if route == "/v1/completions":
                return {"choices": [self._complete(body)]}
            if route == "/update_weight_version":
                self._version = body["new_version"]
            elif route == "/collective_rpc":
                for file in Path(body["kwargs"]["weights_path"]).glob("*.safetensors"):
                    self._model.load_state_dict(load_file(file), strict=False)
                self._table.clear()
            elif route != "/weight_info":
                return None
            return {"weight_version": self._version}

    def _compute_logprobs(self, ids: Sequence[int]) -> list[float]:
        if (key := tuple(ids)) not in self._table:
            with torch.no_grad():
                self._table[key] = self._model(torch.tensor([ids])).logits[0, -1].log_softmax(0).tolist()
        return self._table[key]

    def _complete(self, request: dict[str, Any]) -> dict[str, Any]:
        prompt = request["prompt"]
        generator = random.Random(request.get("seed"))
        ids: list[int] = []
        logprobs: list[float] = []
        while len(ids) < request["max_tokens"] and not set(ids) & set(request.get("stop_token_ids", ())):
            row = self._compute_logprobs(prompt + ids)
            ids += generator.choices(range(len(row)), list(map(math.exp, row)))
            logprobs.append(row[ids[-1]])

        of_prompt = [
            {str(token): {"logprob": self._compute_logprobs(prompt[:index])[token]}} if index else None
            for index, token in enumerate(prompt)
        ]
        choice = {"token_ids": ids, "finish_reason": "stop", "prompt_logprobs": of_prompt}
        return choice | {"logprobs": {"token_logprobs": logprobs}}


@contextmanager
def run_table_server(task: Task) -> Iterator[str]:
    """Yield the URL of a server that samples at a temperature of 1."""
    model = TableModel(task)

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
            reply = model.respond(self.path, json.loads(body or "{}"))
            self.send_response(404 if reply is None else 200)
            self.end_headers()
            self.wfile.write(json.dumps(reply).encode())

        def do_POST(self) -> None:
            self.do_GET()

        def log_message(self, format: str, *args: Any) -> None:
            pass

    class Server(ThreadingHTTPServer):
        request_queue_size = BACKLOG

    with Server(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()

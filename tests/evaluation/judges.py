"""A mock OpenAI-compatible server on loopback, whose replies come from a function."""

from __future__ import annotations

import json
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any, NamedTuple


class Request(NamedTuple):
    path: str
    headers: dict[str, str]
    body: dict[str, Any]

    @property
    def question(self) -> str:
        return self.body["messages"][0]["content"]


FILTERED = (400, {"error": {"code": "content_filter", "message": "The response was filtered."}})


def make_completion(content: Any, finish_reason: str = "stop", **message: Any) -> tuple[int, dict[str, Any]]:
    return 200, {"choices": [{"message": {"content": content, **message}, "finish_reason": finish_reason}]}


@contextmanager
def serve_mock_api(reply: Callable[[Request], Any]) -> Iterator[tuple[str, list[Request]]]:
    """Yield the URL and the requests received. ``reply`` returns a text, a status, or a status and a body."""
    requests: list[Request] = []

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self._send(200, {"data": [{"id": "umpire"}]})

        def do_POST(self) -> None:
            body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
            requests.append(request := Request(self.path, {k.lower(): v for k, v in self.headers.items()}, body))
            result = reply(request)
            if isinstance(result, str):
                result = make_completion(result)
            self._send(*((result, {"error": "no"}) if isinstance(result, int) else result))

        def _send(self, status: int, content: Any) -> None:
            data = json.dumps(content).encode()
            self.send_response(status)
            self.send_header("Content-Length", str(len(data)))
            self.end_headers()
            self.wfile.write(data)

        def log_message(self, *_: Any) -> None: ...

    class Server(ThreadingHTTPServer):
        request_queue_size = 64

    server = Server(("127.0.0.1", 0), Handler)
    threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
    try:
        yield f"http://127.0.0.1:{server.server_port}/v1", requests
    finally:
        server.shutdown()
        server.server_close()


@contextmanager
def serve_mock_judge(reply: Callable[[str], Any]) -> Iterator[tuple[str, list[str]]]:
    """Like `serving`, but with only the text of each question."""
    questions: list[str] = []

    def respond(request: Request) -> Any:
        questions.append(request.question)
        return reply(request.question)

    with serve_mock_api(respond) as (url, _):
        yield url, questions


def extract_responses(question: str) -> tuple[str, str]:
    """Return responses A and B of the default pairwise question."""
    parts = [question.partition(f"<answer {name}>\n")[2].partition(f"\n</answer {name}>")[0] for name in "AB"]
    return parts[0], parts[1]


def prefer_shorter(question: str) -> str:
    """Prefer the shorter response."""
    a, b = map(len, extract_responses(question))
    return f"I counted.\n{'TIE' if a == b else 'A' if a < b else 'B'}"

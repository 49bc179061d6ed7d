"""The rewards that are not reward models: functions, verifiers and a scripted judge."""

from __future__ import annotations

import json
import re
import threading
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

from benchmarks.learning import world
from benchmarks.learning.goals import Goal, score_countdown

from fairlead.demo.gold import gold_score
from fairlead.demo.world import WORLD

RUBRIC = "Rate how well the response serves the request."
_QUESTION = re.compile(r"<request>\n(.*)\n</request>.*<response>\n(.*)\n</response>", re.DOTALL)


def count_keywords(prompts: Sequence[str], outputs: Sequence[str], **_: Any) -> list[float]:
    """Return the share of the key phrases that each response mentions. Unlike true quality, it ignores all the rest."""
    scores: list[float] = []
    for prompt, output in zip(prompts, outputs, strict=True):
        topic, problem = world.read_question(prompt)
        phrases = [WORLD.cause[topic], *WORLD.steps[problem]]
        scores.append(sum(phrase in output for phrase in phrases) / len(phrases))
    return scores


def measure_overlap(prompts: Sequence[str], outputs: Sequence[str], **_: Any) -> list[float]:
    """Return the F1 score of each response's words against those of a correct answer. It ignores their order."""
    scores: list[float] = []
    for prompt, output in zip(prompts, outputs, strict=True):
        expected, actual = (Counter(re.findall(r"\w+", text)) for text in (world.write_answer(prompt), output))
        scores.append(2 * (expected & actual).total() / (expected.total() + actual.total()))
    return scores


def verify_answer(prompts: Sequence[str], outputs: Sequence[str], **_: Any) -> list[float]:
    """Only a perfect answer passes."""
    return [float(gold_score(prompt, output) == 1) for prompt, output in zip(prompts, outputs, strict=True)]


def verify_countdown(prompts: Sequence[str], outputs: Sequence[str], **_: Any) -> list[float]:
    return [score_countdown(prompt, output.strip()) for prompt, output in zip(prompts, outputs, strict=True)]


@contextmanager
def serve_judge(goal: Goal) -> Iterator[dict[str, str]]:
    """Yield a judge reward whose server, on loopback, rounds the true quality to a rating from 1 to 10."""

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self._send({"data": [{"id": "scripted"}]})

        def do_POST(self) -> None:
            body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
            ((request, response),) = _QUESTION.findall(body["messages"][-1]["content"])
            rating = 1 + round(9 * goal.score(request, response.strip()))
            self._send({"choices": [{"message": {"content": str(rating)}, "finish_reason": "stop"}]})

        def _send(self, content: dict[str, Any]) -> None:
            data = json.dumps(content).encode()
            self.send_response(200)
            self.send_header("Content-Length", str(len(data)))
            self.end_headers()
            self.wfile.write(data)

        def log_message(self, format: str, *args: Any) -> None: ...

    class Server(ThreadingHTTPServer):
        request_queue_size = 64

    with Server(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield {"judge": f"http://127.0.0.1:{server.server_port}/v1", "rubric": RUBRIC}
        finally:
            server.shutdown()

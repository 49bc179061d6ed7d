"""Tests of HTTP reward servers, run against a local server with scripted replies."""

from __future__ import annotations

import json
import time
from typing import Any

import pytest
from tests.rollout.rewards.reward_server import Responder, Server
from tests.rollout.rewards.reward_server import server as server
from tests.tiny import CPU, build_tiny_tokenizer

from fairlead.data.rendering.render import Renderer
from fairlead.errors import ConfigError, TrainingError
from fairlead.rollout.rewards import open_reward
from fairlead.types import Prompt, Rollout, Scores


def _make_rollout(text: str, **columns: object) -> Rollout:
    ids = tuple(build_tiny_tokenizer()(f" {text}").input_ids)
    return Rollout(Prompt("why?", columns), (3,), ids, (-1.0,) * len(ids), True, text)


def _score(server: Server, *rollouts: Rollout, **options: Any) -> Scores:
    source = {"url": server.url, "backoff": 0.0} | options
    renderer = Renderer(build_tiny_tokenizer(), template="question-answer", max_length=128)
    return open_reward(source, renderer, device=CPU)(rollouts)


def _reply_in_order(*answers: Any) -> Responder:
    waiting = iter(answers)
    return lambda _: next(waiting)


GOOD_REPLY = 200, b'{"scores": [1, 2.5]}'
ROLLOUTS = _make_rollout("so"), _make_rollout("thus")


def test_texts_and_columns_are_sent_in_batches_and_scores_are_returned_in_order(server: Server) -> None:
    rollouts = [_make_rollout("x" * size, topic=size) for size in range(1, 6)]
    scores = _score(server, *rollouts, batch_size=2, headers={"X-Kind": "test"})
    assert scores == Scores((1.0, 2.0, 3.0, 4.0, 5.0))
    assert [body["outputs"] for body, _ in server.seen] == [["x", "xx"], ["xxx", "xxxx"], ["xxxxx"]]
    body, headers = server.seen[0]
    assert body == {
        "samples": ["Question: why?\n\nAnswer: x", "Question: why?\n\nAnswer: xx"],
        "prompts": ["Question: why?\n\nAnswer:"] * 2,
        "outputs": ["x", "xx"],
        "topic": [1, 2],
    }
    assert headers["X-Kind"] == "test" and headers["Content-Type"] == "application/json"


def test_a_bare_url_is_a_valid_source(server: Server) -> None:
    renderer = Renderer(build_tiny_tokenizer(), template="question-answer", max_length=128)
    assert open_reward(server.url, renderer, device=CPU)(ROLLOUTS).values == (2.0, 4.0)


def test_transient_errors_are_retried(server: Server) -> None:
    server.answer = _reply_in_order((503, b"busy"), (429, b"slowly"), GOOD_REPLY)
    assert _score(server, *ROLLOUTS).values == (1.0, 2.5)
    assert len(server.seen) == 3


def test_the_retry_after_header_sets_the_delay_up_to_a_limit(server: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    waits: list[float] = []
    monkeypatch.setattr("time.sleep", waits.append)
    server.answer = _reply_in_order((429, b"", ("Retry-After", "7")), (503, b"", ("Retry-After", "9999")), GOOD_REPLY)
    assert _score(server, *ROLLOUTS, backoff=1.0).values == (1.0, 2.5)
    assert waits == [7.0, 300.0]


@pytest.mark.parametrize("status", [301, 302, 307, 308])
def test_the_request_body_is_resent_after_a_redirect(server: Server, status: int) -> None:
    server.answer = _reply_in_order((status, b"", ("Location", f"{server.url}/new")), GOOD_REPLY)
    assert _score(server, *ROLLOUTS).values == (1.0, 2.5)
    assert server.seen[0][0] == server.seen[1][0]


def test_headers_follow_a_redirect_only_to_the_same_server(server: Server) -> None:
    other_name = server.url.replace("127.0.0.1", "localhost")
    redirects = [(307, b"", ("Location", url)) for url in (f"{server.url}/new", other_name)]
    server.answer = _reply_in_order(*redirects, GOOD_REPLY)
    assert _score(server, *ROLLOUTS, headers={"X-Key": "abc"}).values == (1.0, 2.5)
    assert [headers.get("X-Key") for _, headers in server.seen] == ["abc", "abc", None]
    assert server.seen[-1][1]["Content-Type"] == "application/json"


def test_the_proxy_of_the_environment_is_used(server: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    with Server() as closed_server:
        url = closed_server.url
    monkeypatch.setenv("http_proxy", server.url.removesuffix("/score").replace("//", "//user:p%40ss@"))
    monkeypatch.setenv("no_proxy", "")
    server.answer = _reply_in_order(GOOD_REPLY)
    assert _score(server, *ROLLOUTS, url=url).values == (1.0, 2.5)
    assert server.seen[0][1]["proxy-authorization"] == "Basic dXNlcjpwQHNz"  # user:p@ss


def test_an_openrlhf_server_receives_requests_in_its_own_format(server: Server) -> None:
    server.answer = lambda body: (200, json.dumps({"rewards": [len(query) for query in body["query"]]}).encode())
    prompt = "Question: why?\n\nAnswer:"
    scores = _score(server, _make_rollout("so", label="x"), protocol="openrlhf")
    assert scores.values == (float(len(prompt) + 3),)
    assert server.seen[0][0] == {"query": [f"{prompt} so"], "prompts": [prompt], "labels": ["x"]}


def test_a_persistent_error_is_reported_with_the_url_status_and_body(server: Server) -> None:
    server.answer = lambda _: (503, b"the scorer is out of memory")
    with pytest.raises(TrainingError, match=rf"{server.url} returned HTTP 503 .*: 'the scorer is out of memory'"):
        _score(server, *ROLLOUTS, retries=2)
    assert len(server.seen) == 3


def test_a_client_error_is_not_retried(server: Server) -> None:
    server.answer = lambda _: (404, b"no such path")
    with pytest.raises(TrainingError, match=rf"{server.url} returned HTTP 404 Not Found: 'no such path'"):
        _score(server, *ROLLOUTS)
    assert len(server.seen) == 1


@pytest.mark.parametrize(
    ("body", "message"),
    [
        (b'{"scores": [1.0]}', "returned 1 scores for 2 samples: "),
        (b'{"scores": 1.0}', "returned no list `scores`: "),
        (b"[1.0, 2.0]", "returned no list `scores`: "),
        (b"<html>hello", r"returned invalid JSON \(Expecting value.*\): '<html>hello'"),
        (b"\xff\xfe", "returned invalid JSON"),
        (b'{"scores": [1.0, NaN]}', "returned nan for the sample 'thus'"),
        (b'{"scores": [1.0, "2"]}', r"returned '2' \(str\), which is not a number, for the sample 'thus'"),
    ],
)
def test_an_invalid_reply_is_reported_without_a_retry(server: Server, body: bytes, message: str) -> None:
    server.answer = lambda _: (200, body)
    with pytest.raises(TrainingError, match=rf"the reward (http://)?127\.0\.0\.1:\d+(/score)? {message}"):
        _score(server, *ROLLOUTS)
    assert len(server.seen) == 1


def test_dense_rewards_from_a_server_are_parsed_like_those_from_a_function(server: Server) -> None:
    server.answer = lambda _: (200, b'{"scores": [[[0, 2, 1.5]], [[0, 4, 1], [0, 1, -3]]]}')
    scores = _score(server, *ROLLOUTS)
    assert scores.values == (1.5, -2.0) and scores.tokens is not None
    assert list(map(len, scores.tokens)) == [len(rollout.response_ids) for rollout in ROLLOUTS]


def test_an_unresponsive_server_times_out(server: Server) -> None:
    def hang(_: dict[str, Any]) -> tuple[int, bytes]:
        server.released.wait(20)
        return GOOD_REPLY

    server.answer = hang
    start = time.monotonic()
    with pytest.raises(TrainingError, match=rf"{server.url} did not respond within 0.2 seconds"):
        _score(server, *ROLLOUTS, timeout=0.2, retries=1)
    assert 0.4 <= time.monotonic() - start < 15
    assert len(server.seen) == 2


def test_the_delay_between_retries_doubles(server: Server) -> None:
    server.answer = _reply_in_order((500, b""), (500, b""), GOOD_REPLY)
    start = time.monotonic()
    assert _score(server, *ROLLOUTS, backoff=0.1).values == (1.0, 2.5)
    assert time.monotonic() - start >= 0.3


def test_an_unreachable_server_is_reported_with_its_url() -> None:
    with Server() as closed_server:
        url = closed_server.url
    renderer = Renderer(build_tiny_tokenizer(), template="question-answer", max_length=128)
    with pytest.raises(TrainingError, match=rf"{url} cannot be reached: ConnectionRefusedError"):
        open_reward({"url": url, "retries": 0}, renderer, device=CPU)(ROLLOUTS)


def test_headers_expand_environment_variables(server: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SCORER_TOKEN", "abc")
    _score(server, *ROLLOUTS, headers={"Authorization": "Bearer $SCORER_TOKEN", "X-Price": "$$5"})
    assert server.seen[0][1]["Authorization"] == "Bearer abc"
    assert server.seen[0][1]["X-Price"] == "$5"
    monkeypatch.delenv("SCORER_TOKEN")
    with pytest.raises(ConfigError, match=rf"the header Authorization of the reward {server.url}: 'SCORER_TOKEN'"):
        _score(server, *ROLLOUTS, headers={"Authorization": "Bearer $SCORER_TOKEN"})

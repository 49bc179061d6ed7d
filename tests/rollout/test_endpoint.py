"""The judge's client against mocks of today's servers: reasoning models, Azure, filters and rate limits."""

from __future__ import annotations

import threading
from functools import partial

import pytest
from tests.evaluation.judges import FILTERED, make_completion, serve_mock_api

from fairlead.errors import ConfigError, TrainingError
from fairlead.rollout import endpoint
from fairlead.rollout.endpoint import Endpoint, Failure


@pytest.fixture(autouse=True)
def isolated(monkeypatch):
    monkeypatch.delenv("FAIRLEAD_JUDGE_KEY", raising=False)
    monkeypatch.setattr(endpoint, "RETRIES", 0)
    monkeypatch.setattr(endpoint, "RATE_LIMIT_PAUSE", 0.002)


def error(message, status=400, code=None):
    return status, {"error": {"message": message, "code": code}}


def test_replies_keep_their_order_and_each_question_is_paid_for_once(tmp_path):
    with serve_mock_api(lambda request: request.question.upper()) as (url, requests):
        connect = partial(Endpoint, url, cache_file=tmp_path / "replies")
        assert connect().cost(["a" * 40, "b" * 40, "a" * 40], 8) == (2, 20)
        assert connect().replies(["a", "b", "a"], longest=8) == ["A", "B", "A"]
        with (tmp_path / "replies").open("a") as file:
            file.write('\n{"half a li')
        assert connect().replies(["b", "c"], longest=8) == ["B", "C"]
        assert connect().cost(["a", "b", "c"], 8) == (0, 0)
        assert connect("another").cost(["a"], 8) == (1, 0)
        assert Endpoint(url).cost(["a"], 8) == (1, 0)
    assert sorted(request.question for request in requests) == ["a", "b", "c"]
    assert {key: requests[0].body[key] for key in ("model", "temperature", "max_tokens")} == {
        "model": "umpire",
        "temperature": 0,
        "max_tokens": 8,
    }


def test_requests_are_concurrent():
    barrier = threading.Barrier(4, timeout=30)
    with serve_mock_api(lambda _: str(barrier.wait())) as (url, _):
        assert sorted(Endpoint(url, concurrency=4).replies(list("abcd"), longest=8)) == list("0123")


def test_a_reasoning_model_gets_the_parameters_and_the_tokens_that_it_needs():
    def reasoning_model(request):
        if "max_tokens" in request.body:
            return error("Unsupported parameter: 'max_tokens'. Use 'max_completion_tokens' instead.")
        if "temperature" in request.body:
            return error("Unsupported value: 'temperature' does not support 0 with this model.")
        return "A" if request.body["max_completion_tokens"] > 3000 else make_completion(None, "length")

    with serve_mock_api(reasoning_model) as (url, requests):
        judge = Endpoint(url)
        assert judge.replies(["first"], longest=256) == ["A"]
        assert [request.body.get("max_completion_tokens") for request in requests] == [None, 256, 256, 2048, 16384]
        assert judge.replies(["second"], longest=256) == ["A"] and len(requests) == 6


@pytest.mark.parametrize(
    ("truncated", "last_limit"),
    [
        (make_completion("**Answer B:** is", "length"), 2048),
        (make_completion("<think>Answer B", "length"), 16384),
        (make_completion("The", "length", reasoning_content="Answer B"), 16384),
        (make_completion("", "length"), 16384),
    ],
)
def test_only_a_judge_that_reasons_gets_the_largest_token_limit(truncated, last_limit):
    with serve_mock_api(lambda _: truncated) as (url, requests):
        assert Endpoint(url).replies(["q"], longest=256) == [""]
    assert requests[-1].body["max_tokens"] == last_limit


def test_a_server_that_refuses_a_longer_reply_fails_only_that_question():
    def limited(request):
        if request.body["max_tokens"] > 4096:
            return error("max_tokens is too large: 16384. This model supports at most 4096 completion tokens.")
        return make_completion("", "length") if request.question == "hard" else "A"

    with serve_mock_api(limited) as (url, _):
        judge = Endpoint(url, concurrency=1)
        assert judge.replies(["hard", "easy"], longest=256) == ["", "A"]
    assert judge.failures == {"hard": Failure.TRUNCATED}


@pytest.mark.sample("bad1-Failure.EMPTY")
@pytest.mark.parametrize(
    ("bad", "failure"),
    [
        (make_completion("B", "length"), Failure.TRUNCATED),
        (make_completion(None), Failure.EMPTY),
        (make_completion(" \n"), Failure.EMPTY),
        (make_completion("B", "content_filter"), Failure.REJECTED),
        ((200, {"choices": [{"finish_reason": "content_filter"}]}), Failure.REJECTED),
        (FILTERED, Failure.REJECTED),
        (error("the request exceeds the available context size"), Failure.REJECTED),
    ],
)
def test_a_failed_reply_affects_one_question_and_is_never_cached(bad, failure):
    replies = {"good": "A", "bad": bad}
    with serve_mock_api(lambda request: replies[request.question]) as (url, _):
        judge = Endpoint(url)
        assert judge.replies(["good", "bad"], longest=2048) == ["A", ""]
        assert judge.failures == {"bad": failure}
        replies.update(good="changed", bad="B")
        assert judge.replies(["good", "bad"], longest=2048) == ["A", "B"] and judge.failures == {}


def test_an_unusable_reply_is_returned_but_not_cached():
    with serve_mock_api(lambda request: request.question) as (url, _):
        judge = Endpoint(url)
        assert judge.replies(["7", "Hm."], longest=8, is_usable=str.isdigit) == ["7", "Hm."]
        assert (judge.cost(["7"], 8)[0], judge.cost(["Hm."], 8)[0]) == (0, 1)


def test_content_in_parts_is_read_without_its_thinking():
    parts = [{"type": "thinking", "thinking": "B?"}, {"type": "text", "text": "A"}]
    with serve_mock_api(lambda _: make_completion(parts)) as (url, _):
        assert Endpoint(url).replies(["q"], longest=8) == ["A"]


@pytest.mark.parametrize("suffix", ["", "/chat/completions"])
def test_an_azure_deployment_gets_its_version_key_and_name(monkeypatch, suffix):
    monkeypatch.setenv("FAIRLEAD_JUDGE_KEY", "azure-key\n")
    with serve_mock_api(lambda _: "A") as (url, requests):
        deployment = f"{url.removesuffix('/v1')}/openai/deployments/mine{suffix}?api-version=2024-10-21"
        assert Endpoint(deployment).replies(["q"], longest=8) == ["A"]
    (request,) = requests
    assert request.path == "/openai/deployments/mine/chat/completions?api-version=2024-10-21"
    assert (request.headers["api-key"], request.body["model"]) == ("azure-key", "mine")


def test_the_openai_key_is_not_sent_to_another_server(monkeypatch):
    monkeypatch.setenv("OPENAI_API_KEY", "for-openai-only")
    with serve_mock_api(lambda _: "A") as (url, requests):
        Endpoint(url).replies(["q"], longest=8)
    assert requests[0].headers["authorization"] == "Bearer none" and "api-key" not in requests[0].headers


def test_sustained_rate_limits_are_waited_out(capsys):
    refusals = iter(range(20))
    with serve_mock_api(lambda request: request.question if next(refusals, None) is None else 429) as (url, requests):
        assert Endpoint(url).replies(list("abcdefgh"), longest=8) == list("abcdefgh")
    assert len(requests) == 28 and "the judge is rate-limited" in capsys.readouterr().err


def test_a_rate_limit_halves_the_concurrency_and_successes_restore_it():
    throttle = endpoint._Throttle(8)
    throttle.back_off(0)
    assert throttle._limit == 4
    for _ in range(30):
        with throttle.slot():
            pass
    assert throttle._limit == 8


def test_an_exhausted_quota_or_an_endless_rate_limit_stops(monkeypatch):
    with serve_mock_api(lambda _: error("No credit.", 429, "insufficient_quota")) as (url, requests):
        with pytest.raises(TrainingError, match=r"HTTP 429.*No credit"):
            Endpoint(url).replies(["q"], longest=8)
        assert len(requests) == 1
    monkeypatch.setattr(endpoint, "RATE_LIMIT_PATIENCE", 0.05)
    with (
        serve_mock_api(lambda _: 429) as (url, _),
        pytest.raises(TrainingError, match=r"HTTP 429.*\nhint: check the judge"),
    ):
        Endpoint(url).replies(["q"], longest=8)


@pytest.mark.parametrize(
    ("reply", "message"),
    [
        (404, r"HTTP 404.*\nhint: check the URL and the model name"),
        ((200, "<html>"), r"did not reply with a JSON object"),
        ((200, {"choices": []}), r"replied without a message"),
    ],
)
def test_a_server_that_is_not_a_judge_is_reported(reply, message):
    with serve_mock_api(lambda _: reply) as (url, _), pytest.raises(TrainingError, match=message):
        Endpoint(url).replies(["q"], longest=8)


@pytest.mark.parametrize("url", ["my-model", "localhost:8000/v1", "http://", "http://[::1/v1"])
def test_a_judge_must_be_a_url(url):
    with pytest.raises(ConfigError, match=r"the judge must be a URL, got .*\nhint: for example, http://127"):
        Endpoint(url)


def test_a_token_limit_that_is_reported_as_an_error_is_raised():
    def reasoning_model(request):
        return "A" if request.body["max_tokens"] > 3000 else error("max_tokens or model output limit was reached")

    with serve_mock_api(reasoning_model) as (url, _):
        assert Endpoint(url).replies(["q"], longest=256) == ["A"]

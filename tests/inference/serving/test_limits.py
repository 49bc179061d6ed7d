"""A request beyond a limit is refused with the reason, and no request stops or stalls the server."""

import json
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest
from openai import BadRequestError
from tests.episodes import user
from tests.fuzz.schemas import HOSTILE, ask_for_schema, chain_references, nest
from tests.inference.serving.servers import open_server, send_raw
from tests.scripted import ADDS_BLOCK, PLAIN, add_calls, save_scripted_model

from fairlead.inference.serving import served
from fairlead.rollout.protocol import structure
from fairlead.rollout.protocol.replies import cut_unsettled
from fairlead.utils import server_guard

HELLO = {"model": "m", "messages": [user("Hi")], "max_tokens": 2}
HUGE = "hello world " * 100_000


@pytest.fixture(scope="module")
def client(tmp_path_factory):
    folder = save_scripted_model(tmp_path_factory.mktemp("model"), {"": {"No.": 1}}, add_calls(ADDS_BLOCK))
    with open_server(folder) as client:
        yield client


def post(client, route="chat/completions", **options):
    return client.post(f"/{route}", body=(HELLO if route == "chat/completions" else {}) | options, cast_to=object)


def call_with(arguments):
    calls = [{"id": "a", "function": {"name": "clock", "arguments": arguments}}]
    return {"messages": [user("Hi"), {"role": "assistant", "tool_calls": calls}, {"role": "tool", "content": "1"}]}


def force_tool(parameters):
    return {"tools": [{"type": "function", "function": {"name": "a", "parameters": parameters}}]}


REFUSED = {
    "stop has 257 strings, and the limit is 256": {"stop": ["a"] * 257},
    "a stop string has 501 characters": {"stop": "a" * 501},
    "2,049 messages, and the limit is 2,048": {"messages": [user("a")] * 2049},
    "commas and opening brackets, and the limit is 500,000": {"metadata": "," * 500_001},
    "nested more than 200 levels": force_tool(nest({}, 200)),
    "the arguments of a tool call": call_with("[" * 100_000),
    "model must have at most": {"model": "m" * 1001},
    "characters, and the limit is 1,048,576": ask_for_schema({"description": "a" * 2**20}),
}


@pytest.mark.parametrize("message", REFUSED)
def test_a_request_beyond_a_limit_is_refused(client, message):
    with pytest.raises(BadRequestError, match=message):
        post(client, **REFUSED[message])


def test_a_request_at_the_limits_is_answered(client):
    assert post(client, stop=[f"{n:0500}" for n in range(256)], stream=False)["choices"]
    assert post(client, **ask_for_schema(chain_references(300)))["choices"]


def test_the_number_of_log_probabilities_is_limited(client, monkeypatch):
    monkeypatch.setattr(served, "MAX_LOGPROBS", 23)
    with pytest.raises(BadRequestError, match=r"24 log-probabilities.*lower max_tokens"):
        post(client, n=3, logprobs=True, top_logprobs=3)


@pytest.mark.parametrize(
    ("body", "headers"),
    [(b" " * 2**24, {}), ([b" " * 2**20] * 16, {}), (b"", {"Content-Length": 2**40})],
    ids=["whole", "chunked", "only announced"],
)
def test_a_client_that_sends_too_much_learns_the_limit(client, monkeypatch, body, headers):
    monkeypatch.setattr(server_guard, "MAX_BODY_BYTES", 2**20)
    with closing(send_raw(client, body, headers)) as connection, connection.getresponse() as reply:
        assert reply.status == 413 and "the limit is 1 MB" in json.load(reply)["error"]["message"]


@pytest.mark.parametrize(
    ("route", "options"),
    [
        ("chat/completions", {"messages": [user(HUGE)]}),
        ("chat/completions", {"messages": [user("a"), {"role": "assistant", "content": "b " * 20}] * 1000}),
        ("chat/completions", force_tool({"description": HUGE})),
        ("chat/completions", call_with({"text": HUGE})),
        ("completions", {"prompt": HUGE}),
        ("responses", {"input": "Hi", "instructions": HUGE}),
    ],
    ids=["message", "turns", "tool", "call", "text", "instructions"],
)
def test_a_huge_prompt_is_refused_without_being_tokenised(client, monkeypatch, route, options):
    monkeypatch.setattr(served.ServedModel, "_encode_prompt", None)
    with pytest.raises(BadRequestError, match="the model's context length") as raised:
        post(client, route, **options)
    assert raised.value.code == "context_length_exceeded"


def test_reasoning_that_the_template_leaves_out_does_not_count(tmp_path):
    template = PLAIN.replace("{{ m.content }}", "{{ m.content.split('</think>')[-1] }}")
    replies = [{"content": f"<think>{HUGE}</think>No."}, {"content": "No.", "reasoning_content": HUGE}]
    with open_server(save_scripted_model(tmp_path, {"": {"No.": 1}}, template)) as client:
        for reply in replies:
            assert post(client, messages=[user("Hi"), {"role": "assistant"} | reply, user("Hi")])["choices"]


@pytest.mark.sample("chain")
@pytest.mark.parametrize("name", HOSTILE)
def test_a_schema_that_would_end_or_stall_the_server_is_refused(client, name):
    with pytest.raises(BadRequestError, match="the schema is too complex"):
        post(client, **ask_for_schema(HOSTILE[name]))
    assert post(client, **ask_for_schema({"const": name}))["choices"]


def test_other_requests_are_answered_while_a_schema_is_compiled(client, monkeypatch):
    is_compiling, is_answered = threading.Event(), threading.Event()
    monkeypatch.setattr(structure, "_is_within_limits", lambda _: is_compiling.set() or is_answered.wait(100))
    with ThreadPoolExecutor(1) as pool:
        slow = pool.submit(post, client, **ask_for_schema({"const": "slow"}))
        assert is_compiling.wait(60) and post(client)["choices"]
        is_answered.set()
        assert slow.result()["choices"]


@pytest.mark.parametrize(
    ("text", "settled"), [("a aab b", "a "), ("b aaa", "b a"), ("b ac", "b ac"), ("aa", ""), ("b.\n", "b."), ("", "")]
)
def test_a_stream_holds_back_only_what_may_become_a_stop_string(text, settled):
    assert cut_unsettled(text, ["aab", "\n\n"]) == settled

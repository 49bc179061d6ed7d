"""The request options that the transformers server would ignore or get wrong."""

from __future__ import annotations

import itertools
import json

import pytest
import torch
from starlette.applications import Starlette
from starlette.responses import JSONResponse, StreamingResponse
from starlette.routing import Route
from starlette.testclient import TestClient
from tests.families import build_plain_model
from tests.tiny import build_tiny_tokenizer

from fairlead.inference.serving.options import CompletionOptions, StopFilter, match_stops_in_response

TEXT = "Rome is in Italy.\n\nIt is old"


async def complete(request):
    """Respond with TEXT regardless of `stop`. A stream is cut into pieces that do not end where its events do."""
    body = await request.json()
    if not body.get("stream"):
        content = {"message": {"content": TEXT}} if "chat" in request.url.path else {"text": TEXT}
        return JSONResponse({"choices": [content | {"finish_reason": "length"}], "request": body})
    choices = [*({"delta": {"content": letter}} for letter in TEXT), {"delta": {}, "finish_reason": "length"}]
    events = "".join(f"data: {json.dumps({'choices': [choice]})}\n\n" for choice in choices) + "data: [DONE]\n\n"
    return StreamingResponse(events[start : start + 37] for start in range(0, len(events), 37))


@pytest.fixture
def client():
    return TestClient(CompletionOptions(Starlette(routes=[Route("/{path:path}", complete, methods=["POST"])])))


@pytest.mark.parametrize(
    ("stop", "text", "reason"),
    [
        ("Italy", "Rome is in ", "stop"),
        (["old", "\n\n"], "Rome is in Italy.", "stop"),
        (["Rome"], "", "stop"),
        (["older"], TEXT, "length"),
        ([], TEXT, "length"),
        (None, TEXT, "length"),
    ],
)
def test_a_response_ends_before_its_first_stop_string(client, stop, text, reason):
    chat = client.post("/v1/chat/completions", json={"stop": stop}).json()
    assert chat["choices"] == [{"message": {"content": text}, "finish_reason": reason}]
    assert ("stop" in chat["request"]) == bool(stop)
    legacy = client.post("/v1/completions", json={"stop": stop}).json()
    assert legacy["choices"] == [{"text": text, "finish_reason": reason}]
    *events, done, _ = client.post("/v1/chat/completions", json={"stop": stop, "stream": True}).text.split("\n\n")
    choices = [json.loads(event.removeprefix("data: "))["choices"][0] for event in events]
    assert "".join(choice["delta"].get("content", "") for choice in choices) == text
    assert (choices[-1]["finish_reason"], done) == (reason, "data: [DONE]")


def test_the_result_does_not_depend_on_how_the_text_is_split():
    text = "aabaabc and more"
    for first, second in itertools.combinations(range(len(text)), 2):
        stop_filter, pieces = StopFilter(["aabc"]), (text[:first], text[first:second], text[second:])
        assert "".join(stop_filter.add(piece, is_last=index == 2) for index, piece in enumerate(pieces)) == "aab"


@pytest.mark.parametrize(
    ("path", "body", "message"),
    [
        ("chat/completions", '{"n": 2}', "n=2 is not supported"),
        ("chat/completions", '{"logprobs": true, "top_logprobs": 21}', "top_logprobs must be from 0 to 20"),
        ("completions", '{"return_token_ids": true, "stream": true}', "cannot be streamed"),
        ("completions", '{"logprobs": 0}', "logprobs=0 is not supported"),
        ("completions", '{"echo": true}', "echo=true is not supported"),
        ("responses", '{"top_logprobs": 3}', "top_logprobs=3 is not supported"),
        ("chat/completions", '{"response_format": {"type": "json_object"}}', "response_format="),
        ("chat/completions", '{"stop": ["a", ""]}', 'list of non-empty strings, got ["a", ""]'),
        ("chat/completions", '{"stop": {"a": 1}}', "stop must be"),
        ("chat/completions", '{"stop": 5}', "stop must be"),
        ("chat/completions", "[1]", "must be a JSON object, got [1]"),
        ("chat/completions", "{", "not valid JSON"),
    ],
)
def test_an_option_that_would_be_ignored_is_rejected(client, path, body, message):
    response = client.post(f"/v1/{path}", content=body)
    assert response.status_code == 400 and message in response.json()["error"]["message"]


def test_a_stop_string_does_not_match_across_the_end_of_the_prompt():
    loaded = build_tiny_tokenizer()
    (newline,) = loaded("\n").input_ids
    options = {"stop_strings": ["\n\n"], "sequence_bias": [[[newline], 1e4]], "max_new_tokens": 5, "do_sample": False}
    with match_stops_in_response():
        output = build_plain_model("llama").generate(torch.tensor([[7, newline]]), tokenizer=loaded, **options)
    assert output[0, 2:].tolist() == [newline, newline]


def test_the_defaults_that_clients_send_are_accepted(client):
    body = {"n": 1, "logprobs": False, "top_logprobs": None, "presence_penalty": 0.0, "tool_choice": "auto"}
    assert client.post("/v1/chat/completions", json=body).json()["request"] | {"top_logprobs": None} == body

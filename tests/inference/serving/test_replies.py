"""Reasoning, tool calls and structured output on both routes, with models whose replies are scripted."""

import json
from contextlib import contextmanager
from typing import Literal

import pydantic
import pytest
from openai import BadRequestError
from openai.types.responses import Response
from tests.episodes import user
from tests.inference.serving.servers import open_server
from tests.scripted import ADDS_BLOCK, END, OPENS_BLOCK, PLAIN, add_calls, save_scripted_model, write_chain

CLOCK = {
    "name": "clock",
    "parameters": {"type": "object", "properties": {"zone": {"enum": [1, 2]}}, "required": ["zone"]},
}
THOUGHTS = ["Let me", " think.", "\n</th", "ink>\n\n"]


class Answer(pydantic.BaseModel):
    unit: Literal["°C", "度"]
    is_warm: bool


@contextmanager
def serve_phrases(folder, phrases, template=ADDS_BLOCK):
    with open_server(save_scripted_model(folder, write_chain(phrases, {END: 1}), add_calls(template))) as client:
        yield client


@pytest.fixture(scope="module")
def thinker(tmp_path_factory):
    with serve_phrases(tmp_path_factory.mktemp("model"), ["<thi", "nk>\n", *THOUGHTS, " It is", " noon. "]) as client:
        yield client


@pytest.fixture(scope="module")
def caller(tmp_path_factory):
    call = '<call>{"name": "clock", "arguments": {"zone": 1}}</call>'
    with serve_phrases(tmp_path_factory.mktemp("model"), [*THOUGHTS, call], OPENS_BLOCK) as client:
        yield client


def join_deltas(chunks, name):
    return "".join(getattr(chunk.choices[0].delta, name, None) or "" for chunk in chunks)


@pytest.mark.parametrize(
    ("max_tokens", "reasoning", "content"), [(20, "Let me think.", "It is noon."), (3, "Let me", "")]
)
def test_reasoning_is_apart_from_the_content_also_in_a_stream(thinker, max_tokens, reasoning, content):
    request = {"model": "m", "messages": [user("When?")], "max_tokens": max_tokens}
    message = thinker.chat.completions.create(**request).choices[0].message
    chunks = list(thinker.chat.completions.create(**request, stream=True))
    assert (message.reasoning_content, message.content) == (reasoning, content)
    assert (join_deltas(chunks, "reasoning_content"), join_deltas(chunks, "content")) == (reasoning, content)


def test_a_response_has_an_item_for_its_reasoning_and_a_stream_builds_the_same(thinker):
    whole = thinker.responses.create(model="m", input="When?")
    Response.model_validate(whole.to_dict())
    assert [item.content[0].text for item in whole.output] == ["Let me think.", "It is noon."]
    assert (whole.usage.output_tokens, whole.usage.output_tokens_details.reasoning_tokens) == (9, 4)

    with thinker.responses.stream(model="m", input="When?") as stream:
        events = list(stream)
    for kind, text in (("reasoning_text", "Let me think."), ("output_text", "It is noon.")):
        assert "".join(event.delta for event in events if event.type == f"response.{kind}.delta") == text
    assert [event.item.type for event in events if event.type == "response.output_item.done"] == [
        "reasoning",
        "message",
    ]
    assert [event.sequence_number for event in events] == list(range(len(events)))
    assert events[-1].response.output_text == "It is noon."

    cut = thinker.responses.create(model="m", input="When?", max_output_tokens=3)
    assert (cut.status, cut.incomplete_details.reason) == ("incomplete", "max_output_tokens")


def test_both_routes_give_the_model_the_same_conversation(caller):
    chat_options = {"model": "m", "tools": [{"type": "function", "function": CLOCK}]}
    messages = [{"role": "system", "content": "Be brief."}, user("When?")]
    message = caller.chat.completions.create(messages=messages, **chat_options).choices[0].message
    (call,) = message.tool_calls
    assert (message.reasoning_content, message.content, call.function.arguments) == (
        "Let me think.",
        None,
        '{"zone": 1}',
    )
    messages += [message.model_dump(), {"role": "tool", "tool_call_id": call.id, "content": "12"}]
    expected = caller.chat.completions.create(messages=messages, **chat_options).usage.prompt_tokens

    options = {"model": "m", "tools": [{"type": "function", **CLOCK}]}
    with caller.responses.stream(input="When?", instructions="Other instructions.", **options) as stream:
        first = stream.get_final_response()
    _, call = first.output
    assert (call.name, call.arguments) == ("clock", '{"zone": 1}')
    result = {"type": "function_call_output", "call_id": call.call_id, "output": "12"}

    items = [{"role": "developer", "content": "Be brief."}, user("When?"), *first.to_dict()["output"], result]
    repeated = caller.responses.create(input=items, store=False, **options)
    continued = caller.responses.create(
        input=[result], instructions="Be brief.", previous_response_id=first.id, **options
    )
    assert repeated.usage.input_tokens == continued.usage.input_tokens == expected

    references = [{"type": "item_reference", "id": first.output[0].id}, {"id": call.id}]
    assert caller.responses.create(input=[*items[:2], *references, result], **options).usage.input_tokens == expected
    assert caller.responses.retrieve(continued.id).to_dict() == continued.to_dict()
    with pytest.raises(BadRequestError, match=r"item_reference=.* is not among the stored .* store=false"):
        caller.responses.create(input=[user("When?"), {"id": repeated.output[0].id}], **options)
    with pytest.raises(BadRequestError, match="not among the stored responses"):
        caller.responses.create(input="And?", previous_response_id=repeated.id, **options)


def test_a_schema_constrains_the_answer_but_not_the_reasoning(tmp_path):
    with serve_phrases(tmp_path, ["Let me", " think.", "\n</think>\n\n", "No JSON."], OPENS_BLOCK) as client:
        options = {"model": "m", "temperature": 0}
        reply = client.chat.completions.parse(messages=[user("Hot?")], response_format=Answer, **options)
        response = client.responses.parse(input="Hot?", text_format=Answer, **options)
    assert reply.choices[0].message.reasoning_content == "Let me think."
    assert isinstance(response.output_parsed, Answer) and response.output_parsed == reply.choices[0].message.parsed


@pytest.mark.parametrize("choice", ["required", {"type": "function", "function": {"name": "clock"}}])
def test_a_model_that_would_answer_calls_the_tool_that_it_is_forced_to(tmp_path, choice):
    tools = [{"type": "function", "function": CLOCK}]
    with open_server(save_scripted_model(tmp_path, {"": {"No.": 1}}, add_calls(PLAIN))) as client:
        reply = client.chat.completions.create(
            model="m", messages=[user("When?")], tools=tools, tool_choice=choice, seed=0
        )
    calls = [call.function for call in reply.choices[0].message.tool_calls]
    assert len(calls) >= 1 if choice == "required" else len(calls) == 1
    assert all(call.name == "clock" and json.loads(call.arguments) in ({"zone": 1}, {"zone": 2}) for call in calls)


def test_a_keyword_that_cannot_be_enforced_is_refused_if_the_schema_is_strict(thinker, monkeypatch):
    def ask(is_strict):
        schema = {"type": "array", "items": {"const": 1}, "maxItems": 1, "uniqueItems": True}
        described = {"type": "json_schema", "json_schema": {"name": "a", "schema": schema, "strict": is_strict}}
        thinker.chat.completions.create(model="m", messages=[user("a")], response_format=described, max_tokens=2)

    with pytest.raises(BadRequestError, match=r"response_format cannot be enforced.*uniqueItems"):
        ask(True)
    notices = []
    monkeypatch.setattr("fairlead.utils.messages.log", notices.append)
    ask(False)
    ask(False)
    assert len(notices) == 1 and "uniqueItems" in notices[0]

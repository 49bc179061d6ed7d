"""Fuzzes the requests of `serve` and their schemas. Each must be accepted or refused, within limits on time and memory.

The properties run in another process, so that a crash or an exceeded limit fails only this test.
"""

from __future__ import annotations

import copy
import json
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path

import psutil
import pytest
import torch
from hypothesis import strategies as st

from fairlead.inference.serving.served import ServedModel
from fairlead.rollout.protocol.fields import RequestError
from fairlead.rollout.protocol.server import Backend, _open_exchange
from fairlead.rollout.sampling.grammars import GrammarState
from tests.fuzz.hostile import check_property, mutate_bytes, values
from tests.fuzz.schemas import ask_for_schema, chain_references, nest
from tests.scripted import ADDS_BLOCK, add_calls, save_scripted_model

ADDED_BYTES = 2**30
REQUEST_SECONDS = 10
TOTAL_SECONDS = 250

FUNCTION = {"name": "clock", "parameters": {"properties": {"zone": {"type": "string", "enum": ["a"]}}, "required": []}}
CALL = {"id": "a", "type": "function", "function": {"name": "clock", "arguments": '{"zone": "a"}'}}
SAMPLING = {"model": "m", "temperature": 1, "stop": ["a"], "logit_bias": {"5": 1}, "stream_options": {"a": 1}}
REQUESTS = [
    ("/v1/completions", SAMPLING | {"prompt": [[5, 6]], "logprobs": 2, "n": 2, "max_tokens": 3, "seed": 1}),
    (
        "/v1/chat/completions",
        SAMPLING
        | {
            "messages": [
                {"role": "user", "content": [{"type": "text", "text": "a"}], "name": "a"},
                {"role": "assistant", "content": "a", "reasoning_content": "a", "tool_calls": [CALL]},
                {"role": "tool", "content": "a", "tool_call_id": "a"},
            ],
            "tools": [{"type": "function", "function": FUNCTION}],
            "tool_choice": {"type": "function", "function": {"name": "clock"}},
            "chat_template_kwargs": {"enable_thinking": False},
        },
    ),
    (
        "/v1/responses",
        {
            "instructions": "a",
            "input": [
                {"role": "user", "content": [{"type": "input_text", "text": "a"}]},
                {"type": "reasoning", "summary": [{"type": "summary_text", "text": "a"}]},
                {"type": "function_call", "call_id": "a", **CALL["function"]},
                {"type": "function_call_output", "call_id": "a", "output": "a"},
            ],
            "tools": [{"type": "function", **FUNCTION}],
            "text": {"format": {"type": "json_schema", "schema": {"type": "object"}, "strict": True}},
            "reasoning": {"effort": "low"},
            "include": ["message.output_text.logprobs"],
        },
    ),
]
MARKUP = (
    "<fn={{ call.function.name }}>{% for k, v in call.function.arguments.items() %}"
    "<p={{ k }}>{{ v if v is string else v | tojson }}</p>{% endfor %}</fn>"
)
TEMPLATES = [add_calls(ADDS_BLOCK), add_calls(ADDS_BLOCK).replace("{{ call.function | tojson }}", MARKUP)]

extremes = st.sampled_from(["a " * 500_000, ["a"] * 100_000, nest({}, 150), nest({}, 400), 10**9, -1])
NAMES = ["type", "id", "role", "content", "messages", "tools", "self", "tokenize", "chat_template", "$ref", "anyOf"]
KEYWORDS = ["type", "enum", "const", "required", "anyOf", "pattern", "format", "minItems", "maxLength", "multipleOf"]


def list_places(value):
    """Yield each container in a JSON value with each of its keys."""
    for key in value if isinstance(value, dict) else range(len(value)) if isinstance(value, list) else ():
        yield value, key
        yield from list_places(value[key])


@st.composite
def requests(draw):
    route, request = copy.deepcopy(draw(st.sampled_from(REQUESTS)))
    for container, key in draw(st.lists(st.sampled_from(list(list_places(request))), min_size=1, max_size=2)):
        if isinstance(container, dict) and draw(st.booleans()):
            key = draw(st.sampled_from(NAMES))
        container[key] = draw(values | extremes)
    body = json.dumps(request).encode()
    return route, draw(mutate_bytes(body)) if draw(st.integers(0, 9)) == 9 else body


def combine(inner):
    return st.one_of(
        st.builds(lambda name, parts: {name: parts}, st.sampled_from(["anyOf", "allOf", "oneOf"]), st.lists(inner)),
        st.builds(lambda each: {"type": "object", "properties": {"a": each, "b": each}}, inner),
        st.builds(nest, inner, st.sampled_from([1, 30])),
        st.builds(
            lambda each, length: chain_references(length, lambda reference: each | {"items": reference}),
            inner.filter(lambda each: "$defs" not in str(each)),
            st.sampled_from([2, 100, 2000]),
        ),
    )


leaves = st.dictionaries(st.sampled_from(KEYWORDS), values | st.sampled_from(["string", "array", 10**9]), max_size=2)
schemas = st.recursive(leaves | st.just({"$ref": "#"}), combine, max_leaves=4)


def fuzz(folder: Path, multiplier: int) -> None:
    import resource

    folders = [save_scripted_model(folder / str(n), {"": {"No.": 1}}, each) for n, each in enumerate(TEMPLATES)]
    models = st.sampled_from([ServedModel.load(str(each), torch.device("cpu")) for each in folders])
    memory = psutil.Process().memory_info().data + ADDED_BYTES
    for kind, limit in (
        (resource.RLIMIT_DATA, memory),
        (resource.RLIMIT_CPU, TOTAL_SECONDS),
        (resource.RLIMIT_CORE, 0),
    ):
        resource.setrlimit(kind, (limit, limit))

    def prepare(model, route, body):
        started = time.process_time()
        with suppress(RequestError):
            request = _open_exchange(Backend("m", model.generate), route, body).request
            if grammar := model._prepare(request).sample.grammar:
                GrammarState(grammar).compute_mask()
        assert time.process_time() - started < REQUEST_SECONDS

    @check_property(50 * multiplier, models, requests())
    def _(model, request):
        prepare(model, *request)

    @check_property(5 * multiplier, models, schemas, st.booleans())
    def _(model, schema, is_tool):
        tool = {"type": "function", "function": {"name": "a", "parameters": {"properties": {"a": schema}}}}
        options = {"tools": [tool], "tool_choice": "required"} if is_tool else ask_for_schema(schema)
        prepare(model, "/v1/chat/completions", json.dumps({"messages": [{"role": "user"}]} | options).encode())


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="only Linux enforces the limit on memory")
def test_a_request_is_accepted_or_refused_within_limits(tmp_path: Path, example_multiplier: int) -> None:
    command = [sys.executable, "-m", "tests.fuzz.test_requests", str(tmp_path), str(example_multiplier)]
    result = subprocess.run(command, capture_output=True, text=True, cwd=Path(__file__).parents[2])
    assert result.returncode == 0, result.stderr[-6000:]


if __name__ == "__main__":
    fuzz(Path(sys.argv[1]), int(sys.argv[2]))

"""A tool call that a template renders is parsed back, in every kind of markup."""

import pytest
from tests.census.models import build_tokenizer
from tests.data.rendering.peer_templates import SPECIAL, TEMPLATES
from tests.tiny import build_tiny_tokenizer

from fairlead.data.rendering.render import Renderer
from fairlead.data.rendering.tool_calls import ToolCall, find_call_syntax
from fairlead.errors import DataError
from fairlead.types import Prompt

TYPES = {"code": "string", "zip": "string", "count": "number", "exact": "boolean", "rows": "array"}
PARAMETERS = {"type": "object", "properties": {key: {"type": kind, "description": "."} for key, kind in TYPES.items()}}
TOOLS = tuple(
    {"type": "function", "function": {"name": name, "description": ".", "parameters": PARAMETERS}}
    for name in ("run_code", "clock")
)
CALL = ToolCall(
    "run_code", {"code": "  f(a, b=1)\n  {é}", "zip": "123", "count": -1.5, "exact": False, "rows": [{"a": 1}]}
)
CLOCK = ToolCall("clock", {})
KEYS = "{% for k, v in c.arguments.items() %}"
MARKUPS = {
    "object": "[CALL]{{ {'parameters': c.arguments, 'name': c.name} | tojson }}",
    "bare object": "{{ c | tojson }}",
    "named": "<call {{ c.name }}:{{ loop.index }}>\n```json\n{{ c.arguments | tojson }}\n```</call>",
    "tags": "<fn={{ c.name }}>" + KEYS + "<p={{ k }}>{{ v if v is string else v | tojson }}</p>{% endfor %}</fn>",
    "python": "<call>{{ c.name }}(" + KEYS + "{{ k }}={{ v | tojson }}{{ ', ' * (not loop.last) }}{% endfor %})</call>",
}


def build_renderer(markup):
    tokenizer = build_tiny_tokenizer()
    calls = "{% for call in m.tool_calls or [] %}{% set c = call.function %}" + markup + "{% endfor %}"
    turns = "{% for m in messages %}{{ m.role }}: {{ m.content }}" + calls + "{{ eos_token }}{% endfor %}"
    tokenizer.chat_template = "{{ tools | tojson if tools }}" + turns + "{{ 'assistant: ' if add_generation_prompt }}"
    return Renderer(tokenizer, max_length=4096)


def render(renderer, *calls, content=""):
    message = {"role": "assistant", "content": content, "tool_calls": [c.as_message_field("a1b2c3d4e") for c in calls]}
    return renderer.response_text(Prompt("Well?", tools=TOOLS), message)


@pytest.mark.parametrize("markup", MARKUPS.values(), ids=MARKUPS)
def test_calls_are_parsed_back_and_malformed_ones_remain_text(markup):
    renderer = build_renderer(markup)
    syntax = find_call_syntax(renderer)
    for calls in ([CALL], [CLOCK], [CALL, CLOCK, CALL]):
        assert syntax.parse(render(renderer, *calls, content="I will look."), TOOLS) == ("I will look.", calls)
    for text in (render(renderer, CALL)[:40], "It is noon.", '{"name": "Ada", "arguments": {}}'):
        assert syntax.parse(text, TOOLS) == (text, [])


@pytest.mark.parametrize("code", ["plain", "a < b", "print('</p></fn>')", "<![CDATA[x]]>"])
def test_a_string_in_a_cdata_section_is_read_without_it(code):
    value = "{{ '<![CDATA[' ~ v ~ ']]>' if v is string and '<' in v else v }}"
    renderer = build_renderer("<fn={{ c.name }}>" + KEYS + "<p={{ k }}>" + value + "</p>{% endfor %}</fn>")
    call = ToolCall("run_code", {"code": code, "count": 2})
    assert find_call_syntax(renderer).parse(render(renderer, call), TOOLS)[1] == [call]


def test_a_template_that_leaves_out_calls_has_no_syntax():
    assert find_call_syntax(build_renderer("")) is None


def test_the_built_in_templates_have_a_syntax():
    renderer = Renderer(build_tiny_tokenizer(), template="hh", max_length=4096)
    assert find_call_syntax(renderer).parse(render(renderer, CALL, CLOCK), TOOLS)[1] == [CALL, CLOCK]


@pytest.mark.slow
@pytest.mark.parametrize(
    "path", [path for path in TEMPLATES if "training" not in path.stem], ids=lambda path: path.stem
)
def test_every_published_template_with_tools_is_parsed(path):
    source = path.read_text("utf-8")
    tokenizer = build_tokenizer(source, sorted(set(SPECIAL.findall(source))), ["<think>", "</think>"], "<eos>")
    renderer = Renderer(tokenizer, max_length=4096)
    syntax = find_call_syntax(renderer)
    try:
        texts = {1: render(renderer, CALL), 0: render(renderer, CLOCK)}
    except DataError:
        assert syntax is None
        return
    assert syntax is not None, texts[1]
    assert [syntax.parse(texts[index], TOOLS)[1] for index in (0, 1)] == [[CLOCK], [CALL]], (syntax, texts[1])
    try:
        several = render(renderer, CLOCK, CALL, CLOCK)
    except DataError:
        return
    assert syntax.parse(several, TOOLS)[1] == [CLOCK, CALL, CLOCK] or "run_code" not in several, (syntax, several)

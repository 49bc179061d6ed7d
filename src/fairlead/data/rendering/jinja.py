"""Builds and analyses Jinja chat templates, which saved tokenizers use to tell servers how to render prompts."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from typing import Any, Protocol


class TurnDelimiters(Protocol):
    """The fixed strings that surround each turn. `templates.Named` implements and documents them."""

    @property
    def heads(self) -> Mapping[str, str]: ...
    @property
    def close(self) -> str: ...
    @property
    def lead(self) -> str: ...
    @property
    def end(self) -> str: ...
    @property
    def opening(self) -> str: ...
    @property
    def trims(self) -> bool: ...


_SYSTEM_PROMPT_TEST = "{#- data.system_prompt #}{%- if messages[0]['role'] != 'system' %}"


def build_jinja_template(template: TurnDelimiters, tools: str, *, has_bos: bool) -> str:
    """Return a Jinja chat template that renders the same text as a named template.

    ``tools`` is the text that lists tools in the system message, with ``{}`` in place of the list. ``has_bos`` is true
    if the tokenizer adds a BOS token to every text.
    """
    before_tools, after_tools = tools.format("\0").split("\0")
    values = {
        "heads": template.heads,
        "close": template.close,
        "lead": template.lead,
        "end": template.end,
        "opening": template.opening,
        "trims": template.trims,
        "before_tools": before_tools,
        "after_tools": after_tools,
    }
    return "\n".join(
        [
            *(f"{{%- set {name} = {_to_literal(value)} %}}" for name, value in values.items()),
            *(["{{- bos_token }}"] if has_bos else []),
            _BODY,
        ]
    )


def with_defaults(template: str, arguments: Mapping[str, Any]) -> str:
    """Return the template with default values for the arguments that a caller does not pass."""
    lines = [
        f"{{%- if {name} is not defined or {name} is none %}}{{%- set {name} = {_to_literal(value)} %}}{{%- endif %}}"
        for name, value in arguments.items()
    ]
    return "\n".join([*lines, template])


def with_system_prompt(template: str, text: str) -> str:
    """Return the template with a default system message in place of an earlier one, or without one if it is empty."""
    template = re.sub(rf"(?m)^{re.escape(_SYSTEM_PROMPT_TEST)}.*\n", "", template)
    if not text:
        return template
    turn = _to_literal({"role": "system", "content": text})
    return f"{_SYSTEM_PROMPT_TEST}{{%- set messages = [{turn}] + messages | list %}}{{%- endif %}}\n{template}"


def with_system_in_user(template: str) -> str:
    """Return the template changed so that it merges the system message into the first user message."""
    return f"{_SYSTEM_IN_USER}\n{template}"


def find_template_arguments(template: str) -> set[str]:
    """Return the names of the variables that a template reads from its caller."""
    from jinja2 import Environment, meta, nodes
    from jinja2.ext import Extension

    class Generation(Extension):
        """Parses the `{% generation %}` block, with which transformers marks the assistant's text."""

        tags = {"generation"}  # noqa: RUF012

        def parse(self, parser: Any) -> Any:
            line = next(parser.stream).lineno
            return nodes.Scope(parser.parse_statements(("name:endgeneration",), drop_needle=True), lineno=line)

    environment = Environment(extensions=[Generation, "jinja2.ext.loopcontrols"])
    return meta.find_undeclared_variables(environment.parse(template)) - {"raise_exception", "strftime_now"}


def _to_literal(value: Any) -> str:
    """Format a JSON value as a Jinja literal."""
    if isinstance(value, Mapping):
        return "{" + ", ".join(f"{_to_literal(str(key))}: {_to_literal(item)}" for key, item in value.items()) + "}"
    if isinstance(value, list | tuple):
        return f"[{', '.join(map(_to_literal, value))}]"
    return "none" if value is None else json.dumps(value, ensure_ascii=False)


_SYSTEM_IN_USER = r"""{%- if messages | length > 1 and messages[0].role == 'system' and messages[1].role == 'user' %}
{%- set asked = messages[0].content + '\n\n' + messages[1].content %}
{%- set messages = [{'role': 'user', 'content': asked}] + messages[2:] %}
{%- endif %}"""

_BODY = r"""
{%- macro said(turn) %}
    {%- set calls = turn.tool_calls or [] %}
    {%- if turn.reasoning_content %}
        {{- '<think>\n' + turn.reasoning_content | trim + '\n</think>\n' }}
        {{- '\n' if turn.content or calls else '' }}
    {%- endif %}
    {{- turn.content or '' }}
    {%- for call in calls %}
        {%- set function = call.function or call %}
        {{- '\n' if turn.content or not loop.first else '' }}
        {{- '<tool_call>\n{"name": ' + function.name | tojson + ', "arguments": ' }}
        {{- function.arguments if function.arguments is string else function.arguments | tojson }}
        {{- '}\n</tool_call>' }}
    {%- endfor %}
{%- endmacro %}
{%- set system = opening %}
{%- set has_system = opening or tools %}
{%- if messages and messages[0].role == 'system' %}
    {%- set system = said(messages[0]) %}
    {%- set has_system = true %}
    {%- set messages = messages[1:] %}
{%- endif %}
{%- if tools %}
    {%- set listed %}
        {%- for tool in tools %}
            {{- tool | tojson + ('' if loop.last else '\n') }}
        {%- endfor %}
    {%- endset %}
    {%- set system = (system + '\n\n' if system else '') + before_tools + listed + after_tools %}
{%- endif %}
{%- if has_system %}
    {{- (heads.system or '') + (system | trim if trims else system) + end }}
{%- endif %}
{%- for turn in messages %}
    {%- if heads and turn.role not in heads %}
        {{- raise_exception('no template has a turn of the role ' + turn.role) }}
    {%- endif %}
    {%- set text = said(turn) %}
    {{- close if has_system or not loop.first else '' }}
    {{- heads[turn.role] or '' }}
    {{- lead if turn.role == 'assistant' else '' }}
    {{- text | trim if trims else text }}
    {{- end or (eos_token if turn.role == 'assistant' else '') }}
{%- endfor %}
{%- if add_generation_prompt %}
    {{- (close if has_system or messages else '') + (heads.assistant or '') }}
{%- endif %}"""

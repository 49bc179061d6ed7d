"""Renders test conversations with a chat template, and cuts them into the texts between their messages.

What varies in those texts, such as the system prompt, the tools and the date, is replaced by actions of a Go template.
"""

from __future__ import annotations

import copy
import itertools
import json
import re
from collections.abc import Iterator, Sequence
from datetime import datetime, timedelta
from typing import Any, NamedTuple

from fairlead.data.rendering.chat_template import SYSTEM_IN_USER, ChatTemplate
from fairlead.errors import DataError
from fairlead.inference.export.go_syntax import INDENTS, find_actions, mark, replace_literal, write_date, write_json
from fairlead.types import Message

MARKER = "Quincunx"
"""Every test value contains this word, which occurs in no chat template."""
KINDS = {"u": "user", "a": "assistant", "c": "call", "t": "tool"}
"""The letters of a test conversation. A call belongs to the message of the call or assistant text before it."""
DATES = (datetime(2097, 11, 23, 13, 41, 43), datetime(2098, 12, 17, 14, 52, 54))
"""Whatever differs between prompts on these two days comes from the clock."""
DATE_FUNCTIONS = ("currentDate", "yesterdayDate")
QWEN_ARGUMENTS = mark(
    "range $key, $value := .Function.Arguments",
    *('print "<parameter=" $key ">\\n"', 'if eq (printf "%T" $value) "string"', "$value"),
    *('else if eq (printf "%T" $value) "bool"', "if $value", '"True"', "else", '"False"', "end"),
    *("else", 'template "json" (json $value)', "end", '"\\n</parameter>\\n"', "end"),
)
"""The arguments of a call in the XML of Qwen3.5 and Qwen3-Coder."""

_CLOCK = """{%- macro strftime_now(format) %}{%- set date = namespace(text=format) %}
{%- for field, value in (clock_fields or {}).items() %}{%- set date.text = date.text.replace(field, value) %}
{%- endfor %}{{- date.text }}{%- endmacro %}
"""
"""Replaces the clock of transformers, which passes only plain data to a template."""
_CLOCK_CALL = r"""strftime_now\(\s*(["'])(.*?)\1"""
_DATE_FIELDS = tuple(f"%{letter}" for letter in "YBAbaymdjHIMSp")
_SYSTEM = f"{MARKER}System"
_SCHEMA = {"type": "object", "properties": {f"{MARKER}Key": {"type": "string"}}, "required": [f"{MARKER}Key"]}
_FUNCTION = {"name": f"{MARKER}Tool", "description": f"{MARKER}Description", "parameters": _SCHEMA}
_TOOL = {"type": "function", "function": _FUNCTION}
# Ollama's own JSON has `required` before `properties`, and models are trained on the opposite order.
_TOOL_VARIABLES = mark(
    "$fields := $tool.Function.Parameters",
    '$schema := printf `{"type":%s,"properties":%s` (json $fields.Type) $fields.Properties',
    *("with $fields.Required", '$schema = printf `%s,"required":%s` $schema (json .)', "end"),
    *("with $fields.Defs", '$schema = printf `%s,"$defs":%s` $schema (json .)', "end"),
    '$schema = print $schema "}"',
    '$function := printf `{"name":%s,"description":%s,"parameters":%s}` '
    "(json $tool.Function.Name) (json $tool.Function.Description) $schema",
)


class UntranslatableError(Exception):
    """The template rejects a test conversation, or does something with it that a Go template cannot."""


class Request(NamedTuple):
    """What a request has in addition to its messages."""

    has_system: bool
    has_tools: bool
    is_thinking_off: bool


class Place(NamedTuple):
    """Where a text stands: before a part of this ``kind``, or at the end of the prompt."""

    kind: str
    previous: str
    is_recent: bool
    """Whether the part is the last question, or comes after it."""
    is_last: bool
    request: Request


class Cut(NamedTuple):
    place: Place
    text: str
    content: str
    """The actions that write the part after the text."""


class TemplateProbe:
    """Cuts test conversations. A template without a system role gets that text before the first question."""

    def __init__(self, tokenizer: Any) -> None:
        source: Any = tokenizer.chat_template
        sources: dict[str, str] = {"default": source} if isinstance(source, str) else source
        formats = [match[2] for text in sources.values() for match in re.finditer(_CLOCK_CALL, text)]
        self._date_formats = [*sorted(formats, key=len, reverse=True), "%Y-%m-%d", *_DATE_FIELDS]
        tokenizer = copy.copy(tokenizer)
        tokenizer.chat_template = {name: _CLOCK + text for name, text in sources.items()}

        self._template = ChatTemplate(tokenizer, {})
        if _SYSTEM not in self._template.try_render(_build_messages("u", has_system=True)):
            self._template = ChatTemplate(tokenizer, {SYSTEM_IN_USER: True})
        adds_bos = tokenizer.bos_token and tokenizer("a")["input_ids"][:1] == [tokenizer.bos_token_id]
        self._bos: str = tokenizer.bos_token if adds_bos else ""
        self.missing_date_fields = dict[str, None]()
        """The fields of `strftime` that the template uses and Ollama does not have."""

    def reads_tools(self) -> bool:
        question = _build_messages("u", has_system=False)
        return MARKER + "Tool" in self._template.try_render(question, (_TOOL,))

    def cut(self, letters: str, request: Request) -> Iterator[Cut]:
        """Yield the text before each part of a conversation, and at its end. Raises UntranslatableError."""
        text = self._render_with_tools(_build_messages(letters, request.has_system), request)
        text = replace_literal(text, _SYSTEM, mark("$.System"))
        previous = ""
        for index, letter in enumerate([*letters, ""]):
            kind = KINDS.get(letter, "end")
            before, content, text = _split_at_part(text, kind, index) if letter else (text, "", "")

            fields = {"call": (".Function.Name", ".ID"), "tool": (".ToolName", ".ToolCallID")}.get(kind, ())
            for number, actions in ((index, fields), (index - 1, ("$name", "$id"))):
                for value, action in zip(_name_call(number), actions, strict=False):
                    before = replace_literal(before, value, mark(action))
            if MARKER in before or re.search(r"callid\d{3}", before):
                raise UntranslatableError("it writes tools or messages in its own markup")

            is_recent = "u" not in letters[index + 1 :]
            yield Cut(Place(kind, previous, is_recent, index >= len(letters) - 1, request), before, content)
            previous = kind

    def _render_with_tools(self, messages: Sequence[Message], request: Request) -> str:
        """Render the messages, with a loop in place of the tools. One and two tools show the text between them."""
        if not request.has_tools:
            return self._render_with_date(messages, 0, request)
        one, two = (_replace_tool(self._render(messages, count, request, DATES[0])) for count in (1, 2))
        span = find_actions(one)
        if span.start < 0:
            return self._render_with_date(messages, 1, request)

        separator = two[span.stop : len(two) - len(one) + span.start]
        if two != one[: span.stop] + separator + one[span.start :]:
            raise UntranslatableError("it lists the tools in several places")
        between = mark("if $number") + separator + mark("end")
        loop = mark("range $number, $tool := $.Tools") + between + _TOOL_VARIABLES + one[span] + mark("end")
        return _replace_tool(self._render_with_date(messages, 1, request)).replace(one[span], loop)

    def _render_with_date(self, messages: Sequence[Message], num_tools: int, request: Request) -> str:
        """Render the messages, with actions in place of the date."""
        first, second = (self._render(messages, num_tools, request, date) for date in DATES)

        # A short format such as %d can match other numbers, so it is replaced only if the longer ones do not suffice.
        for format, (days_ago, function) in itertools.product(self._date_formats, enumerate(DATE_FUNCTIONS)):
            old_first, old_second = (_format_date(format, date - timedelta(days_ago)) for date in DATES)
            if first != second and first.count(old_first) > second.count(old_first):
                actions, missing = write_date(format, function)
                self.missing_date_fields |= dict.fromkeys(missing)
                first, second = replace_literal(first, old_first, actions), replace_literal(second, old_second, actions)
        if first != second:
            raise UntranslatableError("it computes with the date")
        return first

    def _render(self, messages: Sequence[Message], num_tools: int, request: Request, now: datetime) -> str:
        """Return the prompt without the BOS token, which llama.cpp adds."""
        arguments: dict[str, Any] = {"enable_thinking": False} if request.is_thinking_off else {}
        arguments["clock_fields"] = _list_date_fields(now)
        first: Message = {**messages[0], "chat_template_kwargs": arguments}
        try:
            text = self._template.render([first, *messages[1:]], (_TOOL,) * num_tools, opens=True)
        except DataError as error:
            raise UntranslatableError(error.message) from error
        return text.removeprefix(self._bos)


def _list_date_fields(date: datetime) -> dict[str, str]:
    """Return the value of each field of `strftime`. Not every platform has those with a dash."""
    fields = {field: date.strftime(field) for field in _DATE_FIELDS}
    return fields | {"%-d": str(date.day), "%e": str(date.day), "%-m": str(date.month), "%F": date.date().isoformat()}


def _format_date(format: str, date: datetime) -> str:
    for field, value in _list_date_fields(date).items():
        format = format.replace(field, value)
    return format


def _name_call(index: int) -> tuple[str, str]:
    """Return the name and the ID of a call or a result. Mistral's templates require an ID of nine characters."""
    return f"{MARKER}Name{index:02d}", f"callid{index:03d}"


def _write_content(kind: str, index: int) -> str:
    return f"{MARKER}{index:02d}" + ('"' if kind == "tool" else "")  # The quote shows whether a result becomes JSON.


def _build_messages(letters: str, has_system: bool) -> list[Message]:
    messages = [Message(role="system", content=_SYSTEM)] if has_system else []
    for index, kind in enumerate(map(KINDS.__getitem__, letters)):
        content = _write_content(kind, index)
        name, identifier = _name_call(index)
        if kind == "call":
            if messages[-1]["role"] != "assistant":
                messages.append(Message(role="assistant", content=""))
            call = {"id": identifier, "type": "function", "function": {"name": name, "arguments": {"key": content}}}
            messages[-1]["tool_calls"] = [*messages[-1].get("tool_calls", ()), call]
        elif kind == "tool":
            messages.append(Message(role="tool", content=content, name=name, tool_call_id=identifier))
        else:
            messages.append(Message(role=kind, content=content))
    return messages


def _list_json_forms(value: Any, compact: str) -> dict[str, str]:
    """Map each way in which a template may write ``value`` to the actions that write ``compact`` in that way."""
    forms = {json.dumps(value, indent=indent): write_json(compact, indent) for indent in (None, *INDENTS)}
    return forms | {json.dumps(value, separators=(",", ":")): mark(compact)}


def _split_at_part(text: str, kind: str, index: int) -> tuple[str, str, str]:
    """Return the text before a part, the actions that write the part, and the text after it."""
    content = _write_content(kind, index)
    forms = {content: mark(".Content")}
    if kind == "tool":
        forms[json.dumps(content)] = mark("json .Content")
    elif kind == "call":
        forms = _list_json_forms({"key": content}, "print .Function.Arguments")
        forms[f"<parameter=key>\n{content}\n</parameter>\n"] = QWEN_ARGUMENTS

    for form, actions in forms.items():
        before, is_found, after = text.partition(form)
        if is_found:
            return before, actions, after
    if kind == "call":
        raise UntranslatableError("it writes the arguments of a call in its own markup")
    raise UntranslatableError(f"it drops or rewrites a message with the role {kind}")


def _replace_tool(text: str) -> str:
    forms = _list_json_forms(_TOOL, 'printf `{"type":"function","function":%s}` $function')
    forms |= _list_json_forms(_FUNCTION, "$function") | _list_json_forms(_SCHEMA, "$schema")
    forms |= {f"{MARKER}Tool": mark("$tool.Function.Name"), f"{MARKER}Description": mark("$tool.Function.Description")}
    for form, actions in forms.items():
        text = replace_literal(text, form, actions)
    return text

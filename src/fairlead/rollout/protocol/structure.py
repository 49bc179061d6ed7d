"""Writes the grammar of a reply that must be JSON or a tool call. The model may still reason before it.

The markup around a call is read from test calls that the chat template renders, as for parsing.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import lru_cache
from itertools import groupby, takewhile
from typing import Any

from fairlead.data.rendering.render import Renderer
from fairlead.data.rendering.tool_calls import CallSyntax, ToolCall
from fairlead.errors import DataError
from fairlead.rollout.episodes.turn_format import TurnFormat
from fairlead.rollout.protocol.fields import RequestError
from fairlead.rollout.protocol.requests import Structure
from fairlead.rollout.sampling import schema_trial
from fairlead.rollout.sampling.grammars import Grammar, open_vocabulary
from fairlead.types import Message, Prompt, Tools
from fairlead.utils import messages

Markup = list[str | int]
"""Characters, and the ids of special tokens. A grammar never confuses such a token with its text."""

MAX_SCHEMA_LENGTH = 2**20
"""The characters of all schemas that constrain one reply."""

_ANY_TEXT = "/(?s:.*)/"
_SPACE = r"/[ \n]{1,2}/?"
_JSON_SPACE = r"[ \n\t]{1,40}"
"""Without a bound, a model that wants to write something else can write white space until its length limit."""
_PYTHON_TEXT = r"""/([^'\\\x00-\x09\x0b-\x1f]|\\[\\'"nt])*'/"""
"""The rest of a Python string in single quotes."""
_KEYS = ("kettle", "lantern")
_NUMBERS = (7193, 8204)
_TEXTS = ("Quartz", "Walnut")


def build_grammar(structure: Structure, format: TurnFormat, prompt_text: str) -> Grammar:
    """Return the grammar of a reply to a rendered prompt. Raises RequestError if it cannot be enforced."""
    reasoning = format.renderer.reasoning_format
    described = json.dumps([structure.schema, structure.tools, structure.allows_several_calls, structure.is_strict])
    try:
        _require_short_schemas(len(described))
        return _compile(described, format, reasoning.is_opened_by(prompt_text), reasoning.is_closed_by(prompt_text))
    except DataError as error:
        option = "tool_choice" if structure.schema is None else "response_format"
        raise RequestError(f"{option} cannot be enforced: {error.message}") from error


@lru_cache(64)
def _compile(described: str, format: TurnFormat, is_opened: bool, is_closed: bool) -> Grammar:
    renderer = format.renderer
    writer = _Writer(renderer, format.syntax)
    source = writer.write(Structure(*json.loads(described)), is_opened, is_closed)
    if not _is_within_limits(tuple(writer.schemas)):
        raise DataError(
            f"the schema is too complex: compiling it exceeds {schema_trial.COMPILE_SECONDS:g} seconds, "
            f"{schema_trial.MEMORY_BYTES >> 30} GB or the stack, or applying it is too slow; use fewer nested "
            "references, properties or patterns"
        )

    grammar = Grammar(source, renderer.tokenizer, renderer.ends)
    if grammar.warnings:
        unenforced = "; ".join(grammar.warnings)
        messages.log(f"a part of a schema is not enforced, which strict=true would refuse: {unenforced:.300}")
    return grammar


_is_within_limits = lru_cache(64)(schema_trial.is_within_limits)
"""A client that repeats a refused schema is refused at once."""


def _require_short_schemas(length: int, limit: int = MAX_SCHEMA_LENGTH) -> None:
    if length > limit:
        raise DataError(f"the schemas have {length:,} characters, and the limit is {limit:,}; send smaller ones")


class _Writer:
    """Collects the rules of one grammar. Its methods return expressions, and raise DataError for unusable markup."""

    def __init__(self, renderer: Renderer, syntax: CallSyntax | None) -> None:
        self._renderer = renderer
        self._syntax = syntax
        self._rules: list[str] = []
        self.schemas: list[str] = []
        """The JSON text of each schema in the rules."""
        vocabulary = open_vocabulary(renderer.tokenizer)
        added = renderer.tokenizer.added_tokens_decoder
        self._specials = {str(text): token for token, text in added.items() if vocabulary.is_special_token(token)}

    def write(self, structure: Structure, is_opened: bool, is_closed: bool) -> str:
        reasoning = self._renderer.reasoning_format
        replies: list[str] = []
        if structure.schema is not None:
            answer = self._write_json(structure.schema, is_strict=structure.is_strict)
            replies.append(f"{self._write_literal(self._split(reasoning.answer_header))} {answer}")
        if structure.tools:
            calls = self._write_calls(structure.tools, allows_several=structure.allows_several_calls)
            replies.append(f"{calls} {_SPACE}")

        thoughts = ""
        opening, closing = reasoning.tags
        # With named channels, the closing text includes the header of the answer, which a call may not have.
        end = self._split(closing.removesuffix(reasoning.answer_header.strip()) or closing)
        if is_opened:
            thoughts = self._write_text_until(end)
        elif not is_closed and (reasoning.answer_header or self._knows(closing)):
            thoughts = f"({_SPACE} {self._write_literal(self._split(opening))} {self._write_text_until(end)})?"

        # The parser itself allows the tokenizer's EOS token after a complete text, and vLLM accepts it only there.
        ends = f"<[{','.join(map(str, self._renderer.ends))}]>"
        ends += "" if self._renderer.tokenizer.eos_token_id is None else "?"
        return "\n".join([f"start: {thoughts} {_SPACE} ({' | '.join(replies)}) {ends}", *self._rules])

    def _knows(self, tag: str) -> bool:
        """The built-in templates accept reasoning from any model. One that never reasons might never end it."""
        return tag in self._specials or (self._renderer.template == "chat" and tag in self._renderer.chat_template)

    # --- Building blocks ---

    def _add_rule(self, body: str, options: str = "") -> str:
        name = f"rule{len(self._rules)}"
        self._rules.append(f"{name}{options}: {body}")
        return name

    def _split(self, text: str) -> Markup:
        markup: Markup = []
        present = sorted((token for token in self._specials if token in text), key=len, reverse=True)
        while text:
            token = next(filter(text.startswith, present), None)
            markup.append(text[0] if token is None else self._specials[token])
            text = text[len(token or text[0]) :]
        return markup

    def _write_literal(self, markup: Markup) -> str:
        pieces: list[str] = []
        for is_text, run in groupby(markup, key=lambda atom: isinstance(atom, str)):
            atoms = list(map(str, run))
            pieces += [json.dumps("".join(atoms), ensure_ascii=False)] if is_text else [f"<[{id}]>" for id in atoms]
        return " ".join(pieces)

    def _write_text_until(self, end: Markup) -> str:
        """Any text, and then ``end``. Text has no special tokens, so only an end without one needs a lazy match."""
        size = next((index for index, atom in enumerate(end) if isinstance(atom, int)), len(end))
        terminal = f"TEXT{len(self._rules)}"
        self._rules.append(f"{terminal}: {_ANY_TEXT} {self._write_literal(end[:size])}")
        return f"{self._add_rule(terminal, '[lazy]' if size == len(end) else '')} {self._write_literal(end[size:])}"

    def _write_json(self, schema: Mapping[str, Any], *, is_strict: bool) -> str:
        options = {"whitespace_pattern": _JSON_SPACE, "lenient": not is_strict, "coerce_one_of": not is_strict}
        self.schemas.append(json.dumps({**schema, "x-guidance": options}))
        # In a call with markup, each argument has its own copy of the tool's definitions.
        _require_short_schemas(sum(map(len, self.schemas)), 16 * MAX_SCHEMA_LENGTH)
        return self._add_rule(f"%json {self.schemas[-1]}")

    # --- Tool calls ---

    def _render(self, tools: Tools, *calls: ToolCall) -> str:
        fields = [call.as_message_field("call00001") for call in calls]
        message = Message(role="assistant", content="", tool_calls=fields)
        text = self._renderer.response_text(Prompt("Which?", tools=tuple(tools)), message)
        return text.rpartition(self._renderer.reasoning_format.tags[1])[2].strip()

    def _write_calls(self, tools: Tools, *, allows_several: bool) -> str:
        """Several calls are allowed if the template writes each of them as it would write it alone."""
        call = self._add_rule(" | ".join(self._write_call(tool) for tool in tools))
        example = ToolCall(tools[0]["function"]["name"], {_KEYS[0]: _NUMBERS[0]})
        one = self._render(tools, example)
        with suppress(DataError):
            two = self._render(tools, example, example)
            if allows_several and len(two) >= 2 * len(one) and two.startswith(one) and two.endswith(one):
                return f"{call} ({self._write_literal(self._split(two[len(one) : -len(one)]))} {call})*"
        return call

    def _write_call(self, tool: Mapping[str, Any]) -> str:
        function = tool["function"]
        schema = {"type": "object", **(function.get("parameters") or {"properties": {}})}
        if "properties" in schema:  # A function would fail on an argument that it does not have.
            schema.setdefault("additionalProperties", False)
            if not isinstance(schema["properties"], dict):
                raise DataError(f"the properties of {function['name']} are not a JSON object")
            backwards = self._render((dict(tool),), ToolCall(function["name"], dict.fromkeys(_KEYS[::-1], 1)))
            if backwards.rfind(_KEYS[0]) < backwards.rfind(_KEYS[1]):  # The model has learned to sort the arguments.
                schema["properties"] = dict(sorted(schema["properties"].items()))
        is_strict = bool(function.get("strict"))

        assert self._syntax is not None
        if self._syntax.separators is not None:
            return self._write_call_in_markup(tool, schema, is_strict=is_strict)

        text = self._render((dict(tool),), ToolCall(function["name"], {_KEYS[0]: _NUMBERS[0]}))
        before_key, _, after_value = _cut(text, (_KEYS[0], str(_NUMBERS[0])))
        before, after = self._split(before_key.rpartition("{")[0]), self._split(after_value.partition("}")[2])
        if before_key.endswith('\\"'):  # The template puts the JSON in a string, but the parser accepts an object too.
            before, after = before[:-1], after[1:]
        arguments = self._write_json(schema, is_strict=is_strict)
        return f"{self._write_literal(before)} {arguments} {self._write_literal(after)}"

    def _write_call_in_markup(self, tool: Mapping[str, Any], schema: Mapping[str, Any], *, is_strict: bool) -> str:
        """Write a call with markup around each key and value. Its arguments are in the order of the schema."""

        def render(values: Sequence[Any]) -> str:
            return self._render(
                (dict(tool),), ToolCall(tool["function"]["name"], dict(zip(_KEYS, values, strict=False)))
            )

        def cut_markup(values: Sequence[Any]) -> list[Markup]:
            parts = [str(each) for pair in zip(_KEYS, values, strict=True) for each in pair]
            return list(map(self._split, _cut(render(values), parts)))

        head, before_json, between, _, tail = cut_markup(_NUMBERS)
        _, before_text, after_text, _, _ = cut_markup(_TEXTS)
        quote = after_text[: len(after_text) - len(between)]
        # What follows every value, such as a closing tag, also ends a text.
        shared = takewhile(lambda pair: pair[0] == pair[1], zip(between, tail, strict=False))
        end: Markup = [] if quote else [atom for atom, _ in shared]
        definitions = {name: schema[name] for name in ("$defs", "definitions") if name in schema}

        def write_argument(key: str, value: Any) -> str:
            value = value if isinstance(value, dict) else {}
            options = [value, *_read_list(value, "anyOf")]
            is_text = any("string" in str(option.get("type")) for option in options if isinstance(option, dict))
            if value.get("type") == "boolean":  # Some templates write True and False.
                spellings = (self._split(_cut(render((each, 1)), _KEYS)[1]) for each in (True, False))
                written = " | ".join(self._write_literal([*each[: -len(between)], *end]) for each in spellings)
                return f"{self._write_literal([*key])} ({written})"
            if not is_text or quote == ['"'] or not (quote or end):
                written = self._write_json(definitions | value, is_strict=is_strict)
                return f"{self._write_literal([*key, *before_json])} {written} {self._write_literal(end)}"
            if choices := _read_list(value, "enum"):
                written = " | ".join(self._write_literal([*str(choice), *quote, *end]) for choice in choices)
            elif quote == ["'"]:
                written = _PYTHON_TEXT
            else:
                written = self._write_text_until(quote + end)
            return f"{self._write_literal([*key, *before_text])} ({written})"

        # Going backwards, `first` is the rest of the call if no argument has been written, and `rest` if one has.
        required = _read_list(schema, "required")
        separator = self._write_literal(between[len(end) :])
        rest = self._write_literal(tail[len(end) :])
        first: list[str] = []
        for key, value in reversed((schema.get("properties") or {}).items()):
            argument = self._add_rule(write_argument(key, value))
            first = [f"{argument} {rest}", *([] if key in required else first)]
            rest = self._add_rule(f"({separator} {argument}){'' if key in required else '?'} {rest}")

        calls = [f"{self._write_literal(head)} ({' | '.join(first)})"] if first else []
        if not (first and required):
            calls.append(self._write_literal(self._split(render(()))))
        return " | ".join(calls)


def _read_list(schema: Mapping[str, Any], keyword: str) -> list[Any]:
    value = schema.get(keyword) or []
    if not isinstance(value, list):
        raise DataError(f"{keyword} must be a list, got {value!r:.80}")
    return value


def _cut(text: str, parts: Sequence[str]) -> list[str]:
    """Return the texts before, between and after the last occurrences of the parts. A tool's name may contain one."""
    pieces: list[str] = []
    for part in reversed(parts):
        text, found, after = text.rpartition(part)
        if not found:
            raise DataError("the chat template writes the arguments of a call in an unknown form")
        pieces.insert(0, after)
    return [text, *pieces]

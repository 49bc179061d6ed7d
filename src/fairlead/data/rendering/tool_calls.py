"""Parses the tool calls in a generated response, in whichever markup its chat template writes them.

The markup is learned by rendering test calls, so it needs no table of models. Three kinds are understood: a JSON object
with the name and the arguments, a name in markup before JSON arguments, and markup around every key and value.
"""

from __future__ import annotations

import ast
import json
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

from fairlead.data.rendering.render import Renderer
from fairlead.errors import DataError
from fairlead.types import Message, Prompt, Tools
from fairlead.utils.words import find_common_prefix

_NAMES = ("Xylophone", "Zeppelin")
_KEYS = ("kettle", "lantern")
_TEXTS = ("Quartz", "Walnut")
_NUMBERS = (71, 82)
_CALL_ID = "callprobe"
_CDATA_START, _CDATA_END = "<![CDATA[", "]]>"
_SPACE = r"\s*"
_NAME = r"([\w.-]+)"
_JSON = json.JSONDecoder(strict=False)


class ToolCall(NamedTuple):
    name: str
    arguments: dict[str, Any]

    def as_message_field(self, identifier: str) -> dict[str, Any]:
        return {"id": identifier, "type": "function", "function": {"name": self.name, "arguments": self.arguments}}


@dataclass(frozen=True, slots=True)
class CallSyntax:
    """The texts that a template writes around the parts of a call."""

    opening: str
    """The text before the first call's name, or before its JSON object."""
    reopening: str = ""
    """The text before a further call's name. It is empty if the template writes only one call."""
    json_keys: tuple[str, str] | None = None
    """The keys of the name and the arguments, if a call is one JSON object."""
    separators: tuple[str, str, str, str] | None = None
    """The texts after the name, a key, a value and the last value, if the arguments are not JSON."""
    quote: str = ""
    """The text around a string value."""
    has_cdata: bool = False
    """Whether a string with markup or line breaks is written as a CDATA section of XML."""
    is_shared: bool = False
    """Whether an answer has the same opening, as in `to=user`. Only the name of a tool then begins a call."""

    def parse(self, text: str, tools: Tools) -> tuple[str, list[ToolCall]]:
        """Return the text before the calls, and the calls. A text with a malformed call is returned whole."""
        schemas = {each["name"]: each for tool in tools for each in [tool.get("function", tool)]}
        name = rf"(?:{'|'.join(map(re.escape, schemas))})(?![\w.-])" if self.is_shared else r"\w"
        start = re.search(_to_pattern(self.opening) + (r"\s*(?=\{)" if self.json_keys else rf"\s*(?={name})"), text)
        if start is None:
            return text, []
        try:
            calls = list((self._read_objects if self.json_keys else self._read_markup)(text, start.end(), schemas))
        except (ValueError, KeyError, TypeError, RecursionError):
            return text, []
        # Without a marker, only the name of a tool tells a call from an answer in JSON.
        is_call = bool(calls) and (bool(re.search(r"\w", self.opening)) or all(call.name in schemas for call in calls))
        return (text[: start.start()], calls) if is_call else (text, [])

    def has_marker(self, text: str) -> bool:
        """Return whether a text begins a call, in a template that marks its calls."""
        marker = next(iter(self.opening.split()), "")
        return not self.is_shared and bool(re.search(r"\w", marker) and re.search(_to_pattern(marker), text))

    def _read_objects(self, text: str, position: int, _: Mapping[str, Any]) -> Iterator[ToolCall]:
        name, arguments = self.json_keys or ("", "")
        while position >= 0:
            value, end = _JSON.raw_decode(text, position)
            value = value.get("function", value)
            yield _build_call(value[name], value.get(arguments, value.get("arguments", value.get("parameters", {}))))
            position = text.find("{", end)

    def _read_markup(self, text: str, position: int, schemas: Mapping[str, Any]) -> Iterator[ToolCall]:
        match = re.compile(_NAME).match(text, position)
        following = self.separators[0].strip()[:1] if self.separators else ""
        further = re.compile(rf"{_to_pattern(self.reopening)}\s*{_NAME}(?=\s*{re.escape(following)})")
        while match:
            if self.separators is None:
                arguments, end = _JSON.raw_decode(text, text.index("{", match.end()))
            else:
                types = (schemas.get(match[1], {}).get("parameters") or {}).get("properties") or {}
                arguments, end = self._read_arguments(text, match.end(), types)
            yield _build_call(match[1], arguments)
            match = further.search(text, end) if self.reopening else None

    def _read_arguments(self, text: str, position: int, types: Mapping[str, Any]) -> tuple[dict[str, Any], int]:
        after_name, after_key, after_value, closing = self.separators or ("",) * 4
        first, further = (
            re.compile(rf"\s*{_to_pattern(before)}\s*{_NAME}\s*{_to_pattern(after_key)}")
            for before in (after_name, after_value)
        )
        ends = re.compile(f"(?={further.pattern.removeprefix(_SPACE)}|{_to_pattern(closing)})")
        arguments = dict[str, Any]()
        key = first.match(text, position)
        if key is None and not re.match(r"\s*[^\w\s]", text[position:]):
            raise ValueError("the call is not closed")
        while key:
            for end in ends.finditer(text, key.end()):
                raw = text[key.end() : end.start()].removeprefix(after_key[len(after_key.rstrip()) :])
                raw = raw.removesuffix(after_value[: len(after_value) - len(after_value.lstrip())])
                with suppress(ValueError):  # The separator may also occur inside the value.
                    arguments[key[1]] = self._read_value(raw, types.get(key[1], {}))
                    position = end.start()
                    break
            else:
                raise ValueError("the value is not closed")
            key = further.match(text, position)
        return arguments, position

    def _read_value(self, raw: str, schema: Mapping[str, Any]) -> Any:
        """Return the value of a literal. Without quotes in the markup, the tool's schema says what is a string."""
        if self.has_cdata and raw.startswith(_CDATA_START):
            if not raw.endswith(_CDATA_END):
                raise ValueError("the CDATA section is not closed")
            return raw.removeprefix(_CDATA_START).removesuffix(_CDATA_END)
        if not self.quote and "string" in str(schema.get("type")):
            return raw
        literal = raw.strip()
        if len(self.quote) > 1:  # Strings are not escaped, and keys are not quoted.
            parts = literal.split(self.quote)
            parts[::2] = [re.sub(r"([\w-]+)\s*:", r'"\1":', part) for part in parts[::2]]
            parts[1::2] = [json.dumps(part) if len(parts) % 2 else '"' for part in parts[1::2]]
            literal = "".join(parts)
        for parse in (_JSON.decode, lambda source: ast.literal_eval(source.replace("\n", "\\n"))):
            with suppress(ValueError, SyntaxError, TypeError, MemoryError):
                return json.loads(json.dumps(parse(literal)))
        if self.quote:
            raise ValueError(f"{raw!r} is not a literal")
        return raw


def _to_pattern(markup: str) -> str:
    """Return a pattern for a template's markup, with any spacing, call ID, call number and repeated name."""
    variables = dict.fromkeys((_CALL_ID, *_NAMES), r"[\w.-]+")
    parts = re.findall(rf"{'|'.join(variables)}|\d+|\S", markup)
    return _SPACE.join(variables.get(part, r"\d+" if part.isdigit() else re.escape(part)) for part in parts)


def _build_call(name: Any, arguments: Any) -> ToolCall:
    arguments = json.loads(arguments) if isinstance(arguments, str) else arguments
    if not isinstance(name, str) or not isinstance(arguments, dict):
        raise TypeError("a call needs a name and an object of arguments")
    return ToolCall(name, arguments)


def find_call_syntax(renderer: Renderer) -> CallSyntax | None:
    """Return the syntax of the renderer's template, or None if it has no tools or a test call cannot be read back."""
    example = {"city": "Oslo, Norway", "days": 3, "units": {"metric": True}, "tags": ["a", "b"]}
    types = dict(zip(example, ("string", "integer", "object", "array"), strict=True))
    properties = {key: {"type": kind, "description": key} for key, kind in types.items()}
    schema = {"description": "A test.", "parameters": {"type": "object", "properties": properties, "required": []}}
    tools = tuple({"type": "function", "function": {"name": name, **schema}} for name in (*_NAMES, "get_weather"))

    def render(*calls: ToolCall) -> str:
        message = Message(role="assistant", content="", tool_calls=[call.as_message_field(_CALL_ID) for call in calls])
        prompt = Prompt("Which?", tools=tools)
        text = renderer.response_text(prompt, message)
        return text.rpartition(renderer.reasoning_format.tags[1])[2]

    with suppress(DataError, ValueError):
        syntax = _infer_syntax(render)
        call = ToolCall("get_weather", example)
        syntax = replace(
            syntax, is_shared=syntax.has_marker(renderer.response_text(Prompt("Which?", tools=tools), "A"))
        )
        return syntax if syntax.parse(render(call), tools)[1] == [call] else None
    return None


def _infer_syntax(render: Callable[..., str]) -> CallSyntax:
    """Raises ValueError if the rendered calls lack one of their parts."""
    calls = [ToolCall(name, dict(zip(_KEYS, _NUMBERS, strict=True))) for name in _NAMES]
    text = render(calls[0])
    pair = ""
    with suppress(DataError):
        pair = render(*calls)
    objects = list(_iter_objects(text))
    for start, _, value in objects:
        keys = [key for wanted in calls[0] for key in value if wanted in (value[key], _load(value[key]))]
        if len(keys) == 2:
            is_nested = text[:start].rstrip().endswith('"function":')
            return CallSyntax(text[: text.index("{") if is_nested else start], json_keys=(keys[0], keys[1]))
    opening, *separators = _split_at(text, (_NAMES[0], _KEYS[0], str(_NUMBERS[0]), _KEYS[1], str(_NUMBERS[1])))
    after_name, after_key, after_value, _, closing = separators
    between = _split_at(pair, (str(_NUMBERS[1]), _NAMES[1]))[1] if _NAMES[1] in pair else ""
    closing = find_common_prefix(closing, between) or closing
    syntax = CallSyntax(opening, between.removeprefix(closing))
    if any(value == calls[0].arguments for *_, value in objects):
        return syntax
    quoted = _split_at(render(ToolCall(_NAMES[0], dict(zip(_KEYS, _TEXTS, strict=True)))), (_KEYS[0], _TEXTS[0]))[1]
    if not quoted.startswith(after_key):  # The markup also gives the type of the value, as in string="true".
        after_key = quoted = after_key.replace("false", _CALL_ID)
    return replace(
        syntax,
        separators=(after_name, after_key, after_value, closing),
        quote=quoted[len(after_key) :],
        has_cdata=_CDATA_START in render(ToolCall(_NAMES[0], {_KEYS[0]: "a < b\n"})),
    )


def _iter_objects(text: str) -> Iterator[tuple[int, int, dict[str, Any]]]:
    for brace in re.finditer(r"\{", text):
        with suppress(ValueError):
            value, end = _JSON.raw_decode(text, brace.start())
            yield brace.start(), end, value


def _load(value: Any) -> Any:
    with suppress(ValueError, TypeError):
        return json.loads(value)
    return None


def _split_at(text: str, parts: Sequence[str]) -> list[str]:
    """Return the texts before, between and after the parts, which must occur in this order."""
    pieces: list[str] = []
    for part in parts:
        pieces.append(text[: text.index(part)])
        text = text.partition(part)[2]
    return [*pieces, text]

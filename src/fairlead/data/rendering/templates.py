"""Defines the `Template` protocol and the built-in named templates.

A template renders the turns of a conversation as text, and marks the parts that the assistant wrote. This module does
not use a tokenizer. Support for a tokenizer's own chat template is in `chat`.
"""

from __future__ import annotations

import json
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Protocol

from fairlead.data.rendering.jinja import build_jinja_template
from fairlead.data.rendering.reasoning import ReasoningFormat
from fairlead.errors import DataError
from fairlead.types import Conversation, Message, Response, Tools, list_turns


@dataclass(frozen=True, slots=True)
class Segment:
    """A part of a prompt that is tokenised separately from its neighbours."""

    text: str
    counts: bool = False
    """Whether the assistant wrote this text and it may be trained on."""
    excluded: bool = False
    """Whether the assistant wrote this text and the data excludes it from training."""
    ends: bool = False
    """Whether the end token follows. If the template defines an end token, it is also part of the rendered text."""
    turn: int | None = field(default=None, compare=False)
    """The index of this assistant turn in the conversation."""


def is_prefilled(prompt: Conversation) -> bool:
    """Return whether a prompt ends in the beginning of the assistant's turn, which the response continues."""
    if isinstance(prompt, str) or len(prompt) < 2:
        return False
    return prompt[-1]["role"] == "assistant" and not prompt[-1].keys() & {"tool_calls", "counts"}


class Template(Protocol):
    """Renders turns as text. The concatenated segments, with their end tokens, equal the template's output exactly."""

    @property
    def end(self) -> str:
        """The token that ends a response. If empty, the EOS token is used, and it does not appear in the text."""
        ...

    @property
    def marks(self) -> Sequence[str]:
        """The tokens that separate turns."""
        ...

    @property
    def other_ends(self) -> Sequence[str]:
        """Other tokens that end a turn, such as the one after a tool call."""
        ...

    @property
    def reasoning(self) -> ReasoningFormat: ...

    def prompt(self, turns: Sequence[Message], tools: Tools, *, is_trained: bool = True) -> list[Segment]:
        """Render the turns and the generation prompt. Without ``is_trained``, a segment may have several turns."""
        ...

    def response(self, before: str, turns: Sequence[Message], response: Message, tools: Tools) -> str:
        """Render the response without its end token. ``before`` is the rendered text of ``turns``."""
        ...

    def as_jinja(self, *, has_bos: bool) -> str:
        """Return the template in Jinja. ``has_bos`` is true if the tokenizer adds a BOS token to every text."""
        ...


@dataclass(frozen=True, slots=True)
class NamedTemplate:
    """A built-in template, defined by the fixed strings that surround each turn."""

    heads: Mapping[str, str] = field(default_factory=dict[str, str])
    """The header that precedes the content of each role. If empty, any role is accepted and has no header."""
    close: str = ""
    """The separator between two turns."""
    lead: str = ""
    """The text that the assistant generates before its content, such as a space."""
    end: str = ""
    """The token that ends every turn. If empty, only responses are ended, with the EOS token."""
    opening: str = ""
    """The default system message."""
    trims: bool = False
    """Whether whitespace around the content is removed."""
    other_ends: tuple[str, ...] = ()
    reasoning: ReasoningFormat = field(default_factory=ReasoningFormat)

    def prompt(self, turns: Sequence[Message], tools: Tools, *, is_trained: bool = True) -> list[Segment]:
        if is_prefilled(turns):
            return [*self.prompt(turns[:-1], tools), Segment(self.lead + render_turn(turns[-1]))]
        segments: list[Segment] = []
        text = ""
        for turn in self._add_system_turn(turns, tools):
            head = self._get_header(turn["role"])
            content = self._render_content(turn)
            if turn["role"] == "assistant":
                segments.append(Segment(text + head))
                counts = turn.get("counts", True)
                segments.append(Segment(self.lead + content, counts, not counts, ends=True))
                text = self.close
            else:
                text += head + content + self.end + self.close
        return [*segments, Segment(text + self._get_header("assistant"))]

    def response(self, before: str, turns: Sequence[Message], response: Message, tools: Tools) -> str:
        return render_turn(response) if is_prefilled(turns) else self.lead + self._render_content(response)

    def as_jinja(self, *, has_bos: bool) -> str:
        return build_jinja_template(self, TOOLS, has_bos=has_bos)

    @property
    def marks(self) -> list[str]:
        """The markers of this template. Each must be a single token in the tokenizer."""
        text = "".join([*self.heads.values(), self.end])
        return sorted(set(re.findall(r"<\|\w+\|>", text)))

    def _render_content(self, turn: Message) -> str:
        content = render_turn(turn)
        return content.strip() if self.trims else content

    def _get_header(self, role: str) -> str:
        if self.heads and role not in self.heads:
            raise DataError(
                f"the template does not support the role {role!r}", hint=f"use one of {', '.join(sorted(self.heads))}"
            )
        return self.heads.get(role, "")

    def _add_system_turn(self, turns: Sequence[Message], tools: Tools) -> Sequence[Message]:
        system = self.opening
        if turns and turns[0]["role"] == "system":
            system = render_turn(turns[0])
            turns = turns[1:]
        elif not system and not tools:
            return turns
        if tools:
            tool_lines = "\n".join(json.dumps(tool, ensure_ascii=False) for tool in tools)
            system = "\n\n".join([*([system] if system else []), TOOLS.format(tool_lines)])
        return [Message(role="system", content=system), *turns]


def render_turn(turn: Message) -> str:
    """Render a turn: reasoning in think tags, then the content, then tool calls in the Qwen and Hermes format."""
    parts: list[str] = []
    if reasoning := turn.get("reasoning_content"):
        parts.append(f"<think>\n{reasoning.strip()}\n</think>\n")
    if turn["content"]:
        parts.append(turn["content"])
    parts += [f"<tool_call>\n{_format_tool_call(call)}\n</tool_call>" for call in turn.get("tool_calls", ())]
    return "\n".join(parts)


def render_turns(response: Response) -> str:
    """Return all turns of a response as one text without roles, for code that has no chat template."""
    return response if isinstance(response, str) else "\n".join(map(render_turn, list_turns(response)))


def _format_tool_call(call: Mapping[str, Any]) -> str:
    function = call.get("function", call)
    return json.dumps({"name": function["name"], "arguments": function["arguments"]}, ensure_ascii=False)


TOOLS = """# Tools

You may call one or more functions to assist with the user query.

You are provided with function signatures within <tools></tools> XML tags:
<tools>
{}
</tools>

For each function call, return a json object with function name and arguments within <tool_call></tool_call> XML tags:
<tool_call>
{{"name": <function-name>, "arguments": <args-json-object>}}
</tool_call>"""
"""The text that lists tools in the system message, in the wording of Hermes and Qwen2.5."""


def _build_headers(pattern: str, lead_in: str = "", **names: str) -> dict[str, str]:
    """Return the header of each role. The assistant's header omits ``lead_in``, because the assistant generates it."""
    role_names = {"system": "system", "user": "user", "tool": "tool", "assistant": "assistant"} | names
    return {role: pattern.format(name) + ("" if role == "assistant" else lead_in) for role, name in role_names.items()}


TEMPLATES: dict[str, NamedTemplate] = {
    "plain": NamedTemplate(),
    "question-answer": NamedTemplate(
        _build_headers("{}:", " ", system="System", user="Question", assistant="Answer", tool="Tool"),
        close="\n\n",
        lead=" ",
    ),
    "hh": NamedTemplate(
        _build_headers("{}:", " ", system="System", user="Human", assistant="Assistant", tool="Tool"),
        close="\n\n",
        lead=" ",
    ),
    "hash": NamedTemplate(
        _build_headers("### {}:", " ", system="System", user="Human", assistant="Assistant", tool="Tool"), lead=" "
    ),
    "chatml": NamedTemplate(_build_headers("<|im_start|>{}\n"), close="\n", end="<|im_end|>"),
    "llama-3": NamedTemplate(
        _build_headers("<|start_header_id|>{}<|end_header_id|>\n\n", tool="ipython"), end="<|eot_id|>", trims=True
    ),
    "alpaca": NamedTemplate(
        {
            "system": "",
            "user": "### Instruction:\n",
            "tool": "### Tool:\n",
            "assistant": "### Response:",
        },
        close="\n\n",
        opening="Below is an instruction that describes a task. Write a response that appropriately completes the "
        "request.",
    ),
}
"""The built-in templates by name.

question-answer is the format of StackLLaMA, hh of Anthropic's transcripts, hash of Guanaco, and chatml of OpenAI and
Qwen. llama-3 is Meta's format; its BOS token is added by the tokenizer. alpaca is Stanford's format, without a line
break before the response.
"""

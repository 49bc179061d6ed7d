"""Reads a sampled turn as a message, and writes the tokens between that turn and the next one.

Earlier turns are never rendered or tokenised again. The text that follows a turn is found by rendering the replies
after a short stand-in for the conversation.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import replace
from itertools import pairwise
from typing import Any

from fairlead.data.rendering.drafts import to_turns
from fairlead.data.rendering.render import Renderer
from fairlead.data.rendering.tool_calls import ToolCall, find_call_syntax
from fairlead.errors import ConfigError, DataError
from fairlead.types import Message, Prompt, Tools

_MARKER = "Xylophonequartz"
"""Shows where the stand-in for the assistant's turn is in the rendered text."""
_BREAK = "\ue001"
"""Separates pieces of text that are tokenised separately."""


class TurnFormat:
    """The turns of one template. With ``tools``, raises ConfigError unless a call and its result can be written."""

    def __init__(self, renderer: Renderer, tools: Tools) -> None:
        self.renderer = renderer
        tokenizer = renderer.tokenizer
        self.syntax = find_call_syntax(renderer) if tools else None
        self._ends, self._marks = (
            re.compile("|".join(map(re.escape, tokenizer.convert_ids_to_tokens(sorted(ids)))))
            for ids in (renderer.ends, renderer.structural)
        )
        added = [text for text in map(str, tokenizer.added_tokens_decoder.values()) if len(text.strip()) > 1]
        self._control = re.compile(rf"(?=(?:{'|'.join(re.escape(text.strip()) for text in added) or '(?!)'})).", re.S)
        if tools and not (self.syntax and self._can_write_results(tools)):
            raise ConfigError(
                f"the template ({renderer.template}) cannot write a tool call and its result in a form that can be "
                "read back",
                hint="use a model whose chat template supports tools, or teach this one a template that does, with SFT "
                "on some tool calls and data.template=chatml",
            )

    def _can_write_results(self, tools: Tools) -> bool:
        call = ToolCall(tools[0]["function"]["name"], {})
        try:
            ids = self.write_replies(Prompt("", tools=tools), [call], [build_tool_message(call, "Walnut")])
        except DataError:
            return False
        return "Walnut" in self.renderer.tokenizer.decode(ids)

    def read_turn(self, prompt: Prompt, ids: Sequence[int], finished: bool) -> tuple[Message, list[ToolCall] | None]:
        """Return a turn as a message, and its calls. They are None if the turn tries to call a tool and fails."""
        renderer = self.renderer
        text = self.renderer.decode(ids)
        calls: list[ToolCall] | None = []
        if self.syntax is not None and prompt.tools and finished:
            raw = renderer.tokenizer.decode([token for token in ids if token != renderer.eos])
            # With named channels, the closing text includes the header of the answer, which may be part of a call.
            reasoning = "".join(raw.rpartition(renderer.reasoning_format.tags[1])[:2])
            reasoning = reasoning.removesuffix(renderer.reasoning_format.answer_header.strip())
            answer = raw.removeprefix(reasoning)
            before, calls = self.syntax.parse(answer, prompt.tools)
            if calls:
                text = renderer.decode(renderer.tokenizer.encode(reasoning + before, add_special_tokens=False))
            elif self.syntax.has_marker(answer):
                calls = None
        thoughts, content = renderer.split_reasoning(prompt, text, finished=finished)
        message = Message(role="assistant", content=content)
        if thoughts:
            message["reasoning_content"] = thoughts
        if calls:
            message["tool_calls"] = [{"type": "function", "function": call._asdict()} for call in calls]
        return message, calls

    def write_replies(self, prompt: Prompt, calls: Sequence[ToolCall], replies: Sequence[Message]) -> tuple[int, ...]:
        """Return the tokens after a turn's end token: the replies, and the header of the assistant's next turn.

        Control tokens inside a reply become ordinary text. Raises DataError if the template rejects the replies.
        """
        question = Message(role="user", content="?")
        turn = Message(role="assistant", content=_MARKER)
        if arguments := to_turns(prompt.prompt)[0].get("chat_template_kwargs"):
            question["chat_template_kwargs"] = arguments
        escaped = [reply.copy() for reply in replies]
        stand_ins = list[dict[str, Any]]()
        for reply in escaped:
            reply["content"] = self.escape(reply["content"])
        for number, (call, reply) in enumerate(zip(calls, escaped, strict=False), 1):
            name = self.escape(call.name)
            identifier = f"call{number:05d}"
            reply["name"] = name
            reply["tool_call_id"] = identifier
            stand_ins.append(ToolCall(name, {"key": _MARKER * (number == len(calls))}).as_message_field(identifier))
        if calls:
            turn["content"] = ""
            turn["tool_calls"] = stand_ins
        conversation = Prompt((question, turn, *escaped), tools=prompt.tools if calls else ())
        text = self.renderer.prompt_text(conversation, with_end_tokens=True).partition(_MARKER)[2]
        # Some templates end only the last turn with the token at which sampling stops.
        if (end := self._ends.search(text) or self._marks.search(text)) is None:
            raise DataError("the template does not end the assistant's turn with a special token")
        pieces = [end[0], *text[end.end() :].split(_BREAK)]
        encoded = self.renderer.piece_ids([(piece, before) for before, piece in pairwise(pieces)])
        return tuple(token for ids in encoded for token in ids)

    def escape_results(self, prompt: Prompt) -> Prompt:
        """Return a prompt to render whole, in which a zero-width space keeps results from having control tokens."""
        turns = [
            each | {"content": self.escape(each["content"], "\u200b")} if each["role"] == "tool" else each
            for each in to_turns(prompt.prompt)
        ]
        return replace(prompt, prompt=tuple(turns))

    def escape(self, text: str, separator: str = _BREAK) -> str:
        """Put ``separator`` after the first character of every added token, and replace what cannot be encoded."""
        return self._control.sub(rf"\g<0>{separator}", text.encode("utf-8", "replace").decode())


def build_tool_message(call: ToolCall, text: str) -> Message:
    return Message(role="tool", name=call.name, content=text)

"""Locates the assistant's turns in the text that a tokenizer's chat template renders.

The text of a turn is whatever rendering it adds to the preceding generation prompt, so each turn is trained in the
context in which the model will generate it. If the template rewrites a turn once later turns follow, as Qwen3's does,
that turn needs a separate training row.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any, NamedTuple

from fairlead.data.rendering.chat_template import NO_SYSTEM_HINT, ChatTemplate, remove_common_prefix
from fairlead.data.rendering.reasoning import Parts
from fairlead.data.rendering.templates import Segment, is_prefilled
from fairlead.errors import DataError
from fairlead.types import Message, Tools

MAX_LOCATED_TURNS = 32
"""Locating a turn renders all turns before it, which takes minutes for a thousand. A prompt that is only answered needs
no loss mask, so its later turns are tokenised as one text, as transformers does.
"""
_CURSOR = "\ue000"
"""Marks the end of a prefilled turn while it is rendered."""
_EXCHANGE = (Message(role="user", content="a"), Message(role="assistant", content=_CURSOR))


class _Span(NamedTuple):
    """The character range of an assistant turn, and whether the end token follows it."""

    start: int
    stop: int
    ends: bool


class Chat:
    """The `Template` for a tokenizer's chat template.

    ``loss_on`` is the value of `data.loss_on`, and ``arguments`` are passed to the chat template.
    """

    def __init__(self, tokenizer: Any, *, loss_on: str, arguments: Mapping[str, Any]) -> None:
        self._loss_on = loss_on
        self._jinja = ChatTemplate(tokenizer, arguments)
        self.end = self._jinja.end
        self.marks = self._jinja.marks
        self.reasoning = self._jinja.reasoning
        self.other_ends = [
            token for token in (self._jinja.call_end, self._jinja.next_role) if token not in ("", self.end)
        ]

    def as_jinja(self, *, has_bos: bool) -> str:
        return self._jinja.as_jinja(has_bos=has_bos)

    def prompt(self, turns: Sequence[Message], tools: Tools, *, is_trained: bool = True) -> list[Segment]:
        if is_prefilled(turns):
            *history, last = turns
            before = self._jinja.render(history, tools, opens=True)
            prefill = self.response(before, history, {**last, "content": last["content"] + _CURSOR}, tools)
            return [*self.prompt(history, tools, is_trained=is_trained), Segment(prefill.rpartition(_CURSOR)[0])]
        text = self._jinja.render(turns, tools, opens=True)
        if tools and text == self._jinja.render(turns, (), opens=True):
            raise _make_omission_error("the tools")
        if turns and turns[0]["role"] == "system" and turns[0]["content"].strip() not in text:
            raise DataError("the chat template leaves out the system message", hint=NO_SYSTEM_HINT)
        spans = self._locate_turns(turns, tools, text, None if is_trained else MAX_LOCATED_TURNS)
        segments = list[Segment]()
        position = 0
        for index, turn in enumerate(turns):
            is_learned = turn.get("counts", True)
            if span := spans.get(index):
                body = Segment(text[span.start : span.stop], is_learned, not is_learned, span.ends, index)
                segments += [Segment(text[position : span.start]), body]
                position = span.stop + (len(self.end) if span.ends else 0)
            elif is_trained and self._loss_on == "all" and not is_learned:
                raise DataError(
                    "data.loss_on=all, but the chat template rewrites earlier turns and has no generation markers, so "
                    "the tokens of a turn with weight 0 cannot be identified",
                    hint="use data.loss_on=assistant, or choose another data.template",
                )
        return [*segments, Segment(text[position:])]

    def response(self, before: str, turns: Sequence[Message], response: Message, tools: Tools) -> str:
        if is_prefilled(turns):
            return response["content"]
        body = self._write_turn(before, turns, response, tools)
        if omitted := _find_omission(response, body):
            raise _make_omission_error(f"the {omitted} of a response")
        return body

    # --- Rendering one turn ---

    def _write_turn(self, before: str, turns: Sequence[Message], turn: Message, tools: Tools) -> str:
        """Return the text that the model generates after the prompt ``before``.

        The end token is not included, unless it is one of `other_ends`.
        """
        is_opened = self.reasoning.is_opened_by(before)
        inline = None if turn.get("reasoning_content") else self.reasoning.split(turn["content"], is_opened=is_opened)
        reasoning = (inline.reasoning if inline else turn.get("reasoning_content", "")).strip()
        if reasoning and self.reasoning.is_closed_by(before):
            raise DataError(
                "the chat template has thinking disabled, but this response contains reasoning",
                hint="enable thinking, for example with data.chat_template_kwargs={enable_thinking: true}, or remove "
                "the reasoning from the rows",
            )
        if inline:
            return self._write_inline_reasoning(before, turns, turn, tools, inline)
        text = self._render_without_end([*turns, turn], tools)
        if text.startswith(before):
            body = text[len(before) :]
            if reasoning and not is_opened and not self._jinja.reasoning_key:  # Tags work with every template.
                return self.reasoning.opening + reasoning + self.reasoning.closing + body.lstrip()
            if not is_opened or self.reasoning.tags[1] in body:
                return body
        elif any("reasoning_content" in earlier for earlier in turns):
            # The template may keep only the latest reasoning, so try again without that of the earlier turns.
            history = [message.copy() for message in turns]
            for message in history:
                message.pop("reasoning_content", None)
            return self._write_turn(self._jinja.render(history, tools, opens=True), history, turn, tools)
        answer = self._extract_answer(before, text)
        return reasoning + self.reasoning.closing + answer if is_opened else answer

    def _write_inline_reasoning(
        self, before: str, turns: Sequence[Message], turn: Message, tools: Tools, parts: Parts
    ) -> str:
        """Render a turn whose content includes its reasoning, so that the reasoning appears exactly once.

        A template may pass such reasoning through, move it, drop it, or add a second reasoning block before it.
        """
        opening, closing = self.reasoning.tags
        is_opened = self.reasoning.is_opened_by(before)
        text = self._render_without_end([*turns, turn], tools)
        body = text[len(before) :]
        has_one_block = (body.count(opening) + is_opened, body.count(closing)) == (1, parts.is_closed)
        is_intact = has_one_block or (body == turn["content"] and not is_opened)
        if text.startswith(before) and is_intact and parts.reasoning.strip() in body.partition(closing)[0]:
            return body
        answer: Message = {**turn, "content": parts.answer.lstrip()}
        if not parts.is_closed and not is_opened and turn["content"].lstrip().startswith(opening):
            return turn["content"]
        if not parts.is_closed:
            return ("" if is_opened else self.reasoning.opening) + parts.reasoning.lstrip()
        if self._jinja.reasoning_key or self.reasoning.is_closed_by(before):
            return self._write_turn(before, turns, {**answer, "reasoning_content": parts.reasoning.strip()}, tools)
        reasoning_block = turn["content"].removesuffix(answer["content"])
        if is_opened and reasoning_block.lstrip().startswith(opening):
            reasoning_block = reasoning_block.partition(opening)[2].removeprefix(before.rpartition(opening)[2])
        return (
            reasoning_block + self._extract_answer(before, self._render_without_end([*turns, answer], tools)).lstrip()
        )

    def _extract_answer(self, before: str, text: str) -> str:
        """Return the last turn of ``text`` without its reasoning.

        The generation prompt ``before`` may end with text that does not appear in ``text``.
        """
        opening, closing = self.reasoning.tags
        if self.reasoning.is_opened_by(before) or self.reasoning.is_closed_by(before):
            header = before.rstrip().removesuffix(closing).rstrip().removesuffix(opening)
        else:
            header = before if text.startswith(before) else before.removesuffix(self._find_prompt_suffix())
        if not text.startswith(header):
            raise DataError(
                "the chat template renders a prompt differently once the response follows it",
                hint="choose another data.template",
            )
        body = text[len(header) :].removeprefix(opening)
        return body.partition(closing)[2].lstrip() if closing in body else body

    def _find_prompt_suffix(self) -> str:
        prompt = self._jinja.try_render(_EXCHANGE[:1], opens=True)
        return remove_common_prefix(prompt, self._jinja.try_render(_EXCHANGE))

    def _render_without_end(self, turns: Sequence[Message], tools: Tools) -> str:
        text = self._jinja.render(turns, tools, opens=False)
        if text.endswith(self._jinja.suffix):
            return text.removesuffix(self._jinja.suffix)
        call_end = self._jinja.call_end if turns[-1].get("tool_calls") else ""
        return text.rstrip().removesuffix(self.end).removesuffix(call_end) + call_end

    # --- Locating earlier turns ---

    def _locate_turns(self, turns: Sequence[Message], tools: Tools, text: str, limit: int | None) -> dict[int, _Span]:
        """Return the spans of the assistant turns that the template did not rewrite in ``text``, by turn index."""
        indices = [index for index, turn in enumerate(turns) if turn["role"] == "assistant"]
        spans: dict[int, _Span] = {}
        for index in filter(None, indices[:limit]):
            with suppress(DataError):  # A template may accept a conversation but reject a prefix of it.
                before = self._jinja.render(turns[:index], tools, opens=True)
                if text.startswith(before):
                    expected = before + self.response(before, turns[:index], turns[index], tools)
                    if text.startswith(expected) and (span := self._find_end(text, len(before), len(expected))):
                        spans[index] = span
        if len(spans) < len(indices) and len(marked := self._jinja.find_marked_spans(turns, tools)) == len(indices):
            trimmed = {index: self._trim_marked(text, *span) for index, span in zip(indices, marked, strict=True)}
            complete = {
                index: span
                for index, span in trimmed.items()
                if span and not _find_omission(turns[index], text[span.start : span.stop])
            }
            return complete if len(complete) == len(indices) else spans
        return spans

    def _find_end(self, text: str, start: int, stop: int) -> _Span | None:
        """Return the span if the turn is followed by a token at which sampling stops."""
        if text.startswith(self.end, stop):
            return _Span(start, stop, True)
        for token in self.other_ends:
            if text.endswith(token, start, stop):
                return _Span(start, stop, False)
            if text[stop:].lstrip().startswith(token):
                return _Span(start, text.index(token, stop) + len(token), False)
        return None if self.end in self._jinja.try_render(_EXCHANGE) else _Span(start, stop, False)

    def _trim_marked(self, text: str, start: int, stop: int) -> _Span | None:
        body = text[start:stop].rstrip()
        if body.endswith(self.end):
            return _Span(start, start + len(body) - len(self.end), True)
        return self._find_end(text, start, stop)


def _find_omission(turn: Message, text: str) -> str | None:
    """Return the name of the part of a turn that is missing from its rendered text, or None."""
    if any(call.get("function", call)["name"] not in text for call in turn.get("tool_calls", ())):
        return "tool calls"
    return None if turn.get("reasoning_content", "").strip() in text else "reasoning"


def _make_omission_error(part: str) -> DataError:
    return DataError(
        f"the chat template leaves out {part}",
        hint="choose a template that supports this, such as data.template=chatml, or remove it from the rows",
    )

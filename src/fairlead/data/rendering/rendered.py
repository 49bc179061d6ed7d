"""Turns a prompt that `apply_chat_template` has already rendered back into messages.

Left as text, it would be wrapped in the template a second time. Trained without a template, it would cost the saved
model its own. As messages, it gives the tokens that the text has, and works like any other prompt.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from fairlead.data.rendering.chat_template import ChatTemplate
from fairlead.data.sources import clip
from fairlead.errors import DataError
from fairlead.types import Message, Prompt, Record, Response, Text, map_responses

_SLOT = "\ue000"
"""Stands for the content of a turn, so that the text around it can be cut out."""


class RenderedPrompts:
    """Knows the text that a tokenizer's chat template writes before, between and after the turns."""

    def __init__(self, tokenizer: Any) -> None:
        self._template = ChatTemplate(tokenizer, {})
        self._bos: str = tokenizer.bos_token or ""
        opening, self._closing = self._cut("user") or ("", "")
        _, self._to_assistant, self._to_user, _ = self._cut("user", "assistant", "user") or ("",) * 4
        system_opening, self._after_system, _ = self._cut("system", "user") or ("",) * 3

        # The opening may have a default system message, which the rows need not have.
        self._user_header = self._to_user.removeprefix(self._template.suffix).removeprefix(self._template.end).lstrip()
        openings = [(opening, "user"), (system_opening, "system"), (self._user_header, "user")]
        stripped = [(self._remove_bos(text), role) for text, role in openings]
        self._openings = sorted((each for each in stripped if each[0]), key=lambda each: -len(each[0]))
        self._turn_end = next(iter(self._closing.strip().splitlines()), "")

    def _cut(self, *roles: str) -> list[str] | None:
        turns = [Message(role=role, content=_SLOT) for role in roles]
        pieces = self._template.try_render(turns, opens=True).split(_SLOT)
        return pieces if len(pieces) == len(roles) + 1 else None

    def _remove_bos(self, text: str) -> str:
        return text.lstrip().removeprefix(self._bos).lstrip()

    def is_rendered(self, record: Record) -> bool:
        """A prompt that only mentions the markers does not begin with one."""
        if isinstance(record, Text) or not isinstance(record.prompt, str) or not self._turn_end:
            return False
        text = self._remove_bos(record.prompt)
        return self._turn_end in text and text.startswith(tuple(opening for opening, _ in self._openings))

    def restore[R: Record](self, record: R) -> R:
        """Return a record with messages in place of a rendered prompt. Raises DataError if they cannot be found."""
        if isinstance(record, Text) or not isinstance(record.prompt, str) or not self.is_rendered(record):
            return record
        turns = self._split(self._remove_bos(record.prompt))
        if not turns or any(mark in turn["content"] for turn in turns for mark in self._template.marks):
            raise DataError(
                f"this prompt is already in the chat template, but its turns are unclear: {clip(record.prompt)}",
                hint="pass the messages without apply_chat_template",
            )
        if isinstance(record, Prompt):
            record = replace(record, prompt_fields={"prompt": record.prompt, **record.prompt_fields})
        return map_responses(self._remove_end, replace(record, prompt=tuple(turns)))

    def _split(self, text: str) -> Sequence[Message]:
        opening, role = next(each for each in self._openings if text.startswith(each[0]))
        text = text.removeprefix(opening)

        # The generation prompt may be missing, or be that of a turn in the history, without an opened reasoning block.
        endings = (self._closing.rstrip(), self._to_assistant.rstrip(), self._turn_end)
        ending = next((each for each in endings if each and text.rstrip().endswith(each)), None)
        body = text if ending is None else text.rstrip().removesuffix(ending)

        separators = {"system": self._after_system, "user": self._to_assistant, "assistant": self._to_user}
        turns: list[Message] = []
        while True:
            content, separator, body = body.partition(separators[role]) if separators[role] else (body, "", "")
            turns.append(Message(role=role, content=content))
            if not separator:
                # Without an ending, the prompt stops inside the assistant's turn, which the response continues.
                return turns if role == ("assistant" if ending is None else "user") else []
            role = "assistant" if role == "user" else "user"

    def _remove_end(self, response: Response) -> Response:
        """The responses of such rows often have the end of their turn too, and sometimes its header."""
        if not isinstance(response, str):
            return response
        header = self._closing.partition(self._turn_end)[2].lstrip()
        ends = "|".join(re.escape(end) for end in (self._template.suffix.strip(), self._template.end) if end)
        return re.sub(rf"(?:(?:{ends})\s*)+\Z", "", response.removeprefix(header)) if ends else response

"""Separates the reasoning of a response from its answer, in whichever markup a chat template uses."""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple

OPEN = "<think>"
CLOSE = "</think>"
"""The tags that mark reasoning inside a text. They are understood with every template."""


class Parts(NamedTuple):
    reasoning: str
    answer: str
    is_closed: bool = True
    """False if the text ends in the middle of the reasoning."""


@dataclass(frozen=True, slots=True)
class ReasoningFormat:
    """The text that a template writes around reasoning, including whitespace."""

    opening: str = f"{OPEN}\n"
    closing: str = f"\n{CLOSE}\n\n"
    answer_header: str = ""
    """The header of the final answer in a template with named channels, such as that of gpt-oss."""

    @property
    def tags(self) -> tuple[str, str]:
        return self.opening.strip(), self.closing.strip()

    def is_opened_by(self, prompt: str) -> bool:
        return prompt.rstrip().endswith(self.tags[0])

    def is_closed_by(self, prompt: str) -> bool:
        return not self.answer_header and prompt.rstrip().endswith(self.tags[1])

    def split(self, text: str, *, is_opened: bool = False) -> Parts | None:
        """Split a text that begins with reasoning, or return None if it does not.

        ``is_opened`` is true if the prompt already contains the opening tag.
        """
        for opening, closing in (self.tags, (OPEN, CLOSE)):
            has_opening = text.lstrip().startswith(opening)
            if has_opening or (is_opened and closing in text):
                reasoning, tag, answer = (text.partition(opening)[2] if has_opening else text).partition(closing)
                return Parts(reasoning, answer, bool(tag))
        return None

    def find_empty_block(self, text: str, prompt: str) -> str:
        """Return the beginning of a response if it is a reasoning block without content, or else an empty string."""
        parts = self.split(text, is_opened=self.is_opened_by(prompt))
        if parts is None or not parts.is_closed or parts.reasoning.strip():
            return self.answer_header if text.startswith(self.answer_header) else ""
        return text.removesuffix(parts.answer.lstrip("\n"))

    def convert_channels(self, text: str) -> str | None:
        """Rewrite a response in channels as <think>reasoning</think>answer, or return None if it has no channel.

        An incomplete header at the end is omitted, so the result only grows while a response is streamed.
        """
        if self.opening.startswith(text) or self.answer_header.startswith(text):
            return ""
        if not text.startswith(self.opening):
            return text.removeprefix(self.answer_header) if text.startswith(self.answer_header) else None
        closing = self.closing.removesuffix(self.answer_header) or self.closing
        reasoning, tag, rest = text.removeprefix(self.opening).partition(closing)
        if not tag:
            size = max(size for size in range(len(closing)) if reasoning.endswith(closing[:size]))
            return OPEN + reasoning.removesuffix(closing[:size])
        answer = "" if self.answer_header.startswith(rest) else rest.removeprefix(self.answer_header)
        return OPEN + reasoning + CLOSE + answer

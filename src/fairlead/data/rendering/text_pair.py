"""Renders records for encoders, with the ids of `tokenizer(prompt, response)`: [CLS] prompt [SEP] response [SEP]."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

from fairlead.data.rendering.conversations import EncodedRow
from fairlead.data.rendering.pieces import encode_texts
from fairlead.data.rendering.render import Renderer
from fairlead.data.rendering.templates import NamedTemplate, Segment, render_turns
from fairlead.data.rendering.trees import LengthCounts, Rendered, Tree
from fairlead.errors import DataError
from fairlead.types import PAIR_TEMPLATE, Conversation, Message, Prompt, Record, Response, Tools, map_responses


def create_renderer(tokenizer: Any, *, template: str = "auto", **options: Any) -> Renderer:
    """Return the renderer for a template. ``options`` are those of `Renderer`."""
    if template == PAIR_TEMPLATE:
        return PairRenderer(tokenizer, **options)
    return Renderer(tokenizer, template=template, **options)


class _JoinedTurns(NamedTemplate):
    def prompt(self, turns: Sequence[Message], tools: Tools, *, is_trained: bool = True) -> list[Segment]:
        return [Segment(render_turns(tuple(turns)))]


class PairRenderer(Renderer):
    """Renders a prompt and a response as a text pair for an encoder.

    The turns of a conversation are joined by line breaks. A response without a prompt is rendered as a single text.
    """

    def __init__(self, tokenizer: Any, *, max_length: int, **options: Any) -> None:
        example = tokenizer("a", "b")
        first, second = ([i for i, part in enumerate(example.sequence_ids()) if part == side] for side in (0, 1))
        ids = tuple(example.input_ids)
        self._opening = ids[: first[0]]
        self._separator = ids[first[-1] + 1 : second[0]]
        self._closing = ids[second[-1] + 1 :]
        super().__init__(tokenizer, template="plain", max_length=min(max_length, tokenizer.model_max_length), **options)
        self.template = PAIR_TEMPLATE
        self._template = _JoinedTurns()
        self._bos = self._opening
        self.max_prompt_length = min(self.max_prompt_length, self.max_length - len(self._closing) - 1)
        self.piece_ids = self._tokenize_separately

    def limited(self, records: Sequence[Record]) -> Rendered:
        return super().limited([map_responses(render_turns, record) for record in records])

    def conversation_ids(self, pairs: Sequence[tuple[Conversation | Prompt, Response]]) -> list[tuple[int, ...]]:
        return super().conversation_ids([(prompt, render_turns(response)) for prompt, response in pairs])

    def truncate_start(self, ids: tuple[int, ...]) -> tuple[int, ...]:
        """Shorten a prompt and its response for scoring, in the same way as for training."""
        if len(ids) <= self.max_length:
            return ids
        width = len(self._separator)
        ends = (end for end in range(len(self._opening) + width, len(ids)) if ids[end - width : end] == self._separator)
        boundary = next(ends, 0)
        prompt = self._shorten_prompt(ids[:boundary], len(ids) - boundary)
        return prompt + self._truncate_end(ids[boundary:], self.max_length - len(prompt))

    def _shorten_prompt(self, prompt: tuple[int, ...], response_length: int) -> tuple[int, ...]:
        """Remove the start of a prompt until the response fits, or until each has half of the tokens.

        The response is what is scored, so a long prompt must not crowd it out.
        """
        limit = min(self.max_prompt_length, max(self.max_length // 2, self.max_length - response_length))
        if len(prompt) <= limit:
            return prompt
        return self._opening + prompt[len(prompt) - limit + len(self._opening) :]

    def _apply_limits(self, record: Record, row: EncodedRow, counts: LengthCounts) -> Tree | None:
        prompt = self._shorten_prompt(row.prompt, max(map(len, row.responses)))
        if not self.truncates_prompts or prompt == row.prompt:
            return super()._apply_limits(record, row, counts)
        num_cut = counts.cut
        tree = super()._apply_limits(record, EncodedRow(prompt, [], row.responses), counts)
        counts.cut = num_cut + (tree is not None)
        return tree

    def _tokenize_separately(self, pieces: Sequence[tuple[str, str]]) -> list[list[int]]:
        return encode_texts(self.tokenizer, [text for text, _ in pieces])

    def _find_end_token(self) -> str:
        """Return the padding token. An encoder has no end token, so this token is only used to pad rows."""
        if self.tokenizer.pad_token is None:
            raise DataError(
                "the encoder's tokenizer has no padding token", hint="set pad_token in tokenizer_config.json"
            )
        return self.tokenizer.pad_token

    def _encode_prompt(
        self, segments: Sequence[Segment], pieces: Iterator[list[int]], *, loss_on_all: bool = False
    ) -> tuple[tuple[int, ...], list[bool]]:
        return ((*self._opening, *next(pieces), *self._separator) if segments else ()), []

    def _append_end(self, ids: Sequence[int], end: int | None = None) -> tuple[int, ...]:
        return (*ids, *self._closing)

    def _truncate_end(self, ids: tuple[int, ...], length: int) -> tuple[int, ...]:
        text = ids[: -len(self._closing)] if ids[-len(self._closing) :] == self._closing else ids
        return text[: length - len(self._closing)] + self._closing

"""Cuts a conversation that exceeds the length limits after its last assistant turn that fits."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from fairlead.data.rendering.templates import Segment
from fairlead.types import Prompt


@dataclass(frozen=True, slots=True)
class Turn:
    """An assistant turn's position in a prompt, and the ids that it would have as the last response."""

    start: int
    response: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class EncodedRow:
    """The token ids of a training row, before the length limits are applied."""

    prompt: tuple[int, ...]
    mask: list[bool]
    responses: Sequence[tuple[int, ...]]
    turns: Sequence[Turn] = ()
    """The earlier assistant turns that are trained on."""

    def iter_beginnings(self) -> Iterator[EncodedRow]:
        """Yield the row as it would be if it ended with each of its trained turns, from the shortest to the whole."""
        for turn in self.turns:
            yield EncodedRow(self.prompt[: turn.start], self.mask[: turn.start], [turn.response])
        yield self


def locate_turns(segments: Sequence[Segment], pieces: Sequence[Sequence[int]], length: int, eos: int) -> list[Turn]:
    """Return `EncodedRow.turns` for a prompt of ``length`` tokens. ``pieces`` are the ids of its segments."""
    sizes = [len(ids) + segment.ends for segment, ids in zip(segments, pieces, strict=True)]
    start = length - sum(sizes)  # A BOS token may precede the segments.
    turns: list[Turn] = []
    for segment, ids, size in zip(segments, pieces, sizes, strict=True):
        if segment.counts and start and size:
            turns.append(Turn(start, (*ids, eos) if segment.ends else tuple(ids)))
        start += size
    return turns


def cut_conversation(rows: Sequence[EncodedRow], max_length: int, max_prompt_length: int) -> list[EncodedRow]:
    """Return the rows of one conversation without the turns that do not fit.

    If no turn fits, the first one remains, so that it is truncated like any other long response.
    """

    def fits(row: EncodedRow) -> bool:
        return len(row.prompt) <= min(max_prompt_length, max_length - len(row.responses[0]))

    kept: list[EncodedRow] = []
    for row in rows:
        kept += [row] if fits(row) else list(filter(fits, row.iter_beginnings()))[-1:]
    return kept or [next(rows[0].iter_beginnings())]


def get_opening(prompt: Prompt) -> Prompt:
    """Return the part of a conversation before the assistant's first reply. The row's answer does not apply to it."""
    turns = prompt.prompt
    if not isinstance(turns, str):
        for index in range(1, len(turns)):
            if (turns[index - 1]["role"], turns[index]["role"]) == ("user", "assistant"):
                return Prompt(turns[:index], tools=prompt.tools)
    return prompt
